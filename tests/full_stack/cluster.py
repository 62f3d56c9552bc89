"""The machines on which raftd and proxyd run, and what a service manager does for them."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path

import outcome
import trio

from proxyd import server as proxyd
from proxyd.cluster.leader_table import LeaderTable
from proxyd.options import ProxyConfiguration
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import FormationRefused
from raftd.serving.process.daemon import SHUTDOWN_S, Daemon
from raftd.store import ClusterIdentity, DiskFull, StoreRefused
from tests.full_stack.addresses import NODE_NAMES, UNRELATED, endpoint_of, host_of, peer_url_of
from tests.full_stack.story import Story
from tests.full_stack.system.disks import Disks, hand_on
from tests.full_stack.system.network import Network
from tests.full_stack.system.process import Process
from tests.full_stack.system.world import World
from tests.full_stack.vocabulary import COORDINATED, PROXIES, QUEUES, SCHEDULE
from tests.harness.histories.records import History
from tests.harness.service.clients import PREFIX

SPARE_NODES = 2
"""So many can be added in one history."""
KEPT_ENTRIES = 4
NOTIFY_S = 1.0
RESTART_S = 5.0
"""The pause before systemd restarts a node that has exited for a full disk."""
REPLACE_AFTER_S = 0.4
"""Shorter than many faults, so that nodes that are only slow or cut off are silent for that long."""
FIRST_MOVABLE_PORT = 3000
SHAPE = {"nodes": 3, "proxies": 2} | dict.fromkeys(
    ("users", "busy_ms", "priorities", "recoveries", "unrelated", "moves"), 0
)
"""The settings that describe a cluster, and their defaults. With `users 1` authentication is enabled;
`busy_ms` is `Process.round_s` of the nodes. With `priorities 1` the nodes have different leader priorities,
and the proxies read from the nearest node. `recoveries` counts the disasters of the epilogue. With
`unrelated 1` the first nodes advertise the client address of an unrelated cluster. With `moves 1` each
node advertises a second client address, which can change, and the proxies know only that one."""


class Cluster:
    def __init__(
        self,
        world: World,
        story: Story,
        folder: Path,
        nodes: int,
        proxies: int,
        users: int,
        busy_ms: int,
        priorities: int,
        recoveries: int,
        unrelated: int,
        moves: int,
    ) -> None:
        self.has_moves = bool(moves)
        self.free_ports = count(FIRST_MOVABLE_PORT)
        self.has_unrelated_cluster = bool(unrelated)
        self.recoveries = recoveries
        self.priorities = priorities
        self.busy_ms = busy_ms
        self.has_users = bool(users)
        self.proxies = PROXIES[:proxies]
        self.history = History(queues=tuple(map(str.encode, (*QUEUES, SCHEDULE, *COORDINATED, PREFIX))))
        self.is_recovering = False
        """True in the epilogue, where watches and leases may end because their history has."""
        self.world, self.story, self.folder = world, story, folder
        self.network, self.disks = Network(world), Disks(world)
        self.first_nodes = NODE_NAMES[:nodes]
        self.possible_nodes = NODE_NAMES[: nodes + SPARE_NODES]
        self.servers = {name: Server(self, name) for name in (*self.first_nodes, *self.proxies)}
        self._random = world.random("roles")

    @property
    def nodes(self) -> list[str]:
        return [name for name in self.servers if name in NODE_NAMES]

    @property
    def leader(self) -> str | None:
        """The node that considers itself the leader in the highest term."""
        leaders = {self.servers[name].term_led: name for name in self.nodes}
        return leaders[max(leaders)] if any(leaders) else None

    def server_in(self, role: str) -> str:
        """Return the server with this role or name, or any node if there is none."""
        name = self.leader if role == "leader" else role
        followers = [node for node in self.nodes if node != self.leader]
        return name if name in self.servers else self._random.choice(followers or self.nodes)


class Server:
    """A machine with raftd or proxyd."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name, self.host = name, host_of(name)
        self.address = f"{self.host}:{next(cluster.free_ports)}" if cluster.has_moves else endpoint_of(name)
        """The client address that a node advertises from its next start on."""
        self.process: Process | None = None
        self.table: LeaderTable | None = None
        """That of a running proxy, once it has heard from a node."""
        self.may_be_removed = False
        self.is_stray = False
        """True while it runs with a copy of old data, whose entries are of no history."""
        self.options: dict[str, object] = {}
        """Replace those that `_node_options` gives a node."""
        self.at_end: Callable[[], object] = tuple
        """Called when the program is killed or has ended."""
        self._cluster = cluster
        self.has_lost_data = False
        self._old_data: Path | None = None
        self._has_old_data = False
        self._daemon = Daemon({})
        self._lives = 0
        self._is_wanted = False

    @property
    def runs(self) -> bool:
        return self.process is not None and self.process.is_alive

    @property
    def term_led(self) -> int:
        """0 if it does not lead."""
        program = self._daemon.program
        return program.node.raft.term if self.runs and program and program.node.is_leader else 0

    @property
    def member_id(self) -> int:
        """0 unless it serves as a member."""
        return self._daemon.program.node.raft.node_id if self.membership else 0

    @property
    def membership(self) -> ClusterIdentity | None:
        return self._daemon.program.membership.cluster if self.runs and self._daemon.program else None

    @property
    def is_changing_members(self) -> bool:
        """True if its log has a membership change that is in effect, but not yet in `membership`."""
        node = self._daemon.program.node
        return node.raft.members_changed_at > node.tables.applied_index

    @property
    def has_users(self) -> bool:
        """True if it has applied the change that enables authentication."""
        return bool(self.membership) and self._daemon.program.node.policy.enabled

    @property
    def reached(self) -> set[str]:
        """The nodes that a proxy hears from at their present addresses."""
        heard = {view.address for view in self.table.live_nodes()} if self.runs and self.table else ()
        return {name for name in self._cluster.nodes if self._cluster.servers[name].address in heard}

    @property
    def _directory(self) -> Path:
        return self._cluster.folder / f"{self.name}.{self._lives}"

    def start(self) -> None:
        """Start the program, or do so as soon as it has stopped."""
        self._is_wanted = True
        if not self.runs:
            before = self._directory
            self._lives += 1
            hand_on(before, self._directory)
            self._daemon, self.table = Daemon({}), None
            self.process = Process(self._cluster.world, self.host, self._lives, self._main, self._ended)
            self.process.round_s = 0.0 if self.name in PROXIES else self._cluster.busy_ms / 1000

    def stop(self) -> None:
        """SIGTERM."""
        self._is_wanted = False
        if self.runs and not self._daemon.shutdown_requested.is_set():
            self.process.call(self._daemon.shutdown_requested.set)

    def advance_cluster_time(self, seconds: float) -> None:
        """Advance a node's cluster time right now, even if the node is frozen."""
        if self.runs and (program := self._daemon.program):
            program.node._cluster_clock.advance(int(seconds * 1000))
            self.process.call(program.node.announce)

    def lose_data(self) -> None:
        """Kill the program. It will start with an empty directory."""
        self.kill()
        self.has_lost_data, self._has_old_data, self._old_data = True, False, self._directory
        self._lives += 1

    def start_with_old_data(self) -> None:
        """Restart with the directory that was lost last. If that is refused, restart with an empty one."""
        self.put_back(self._old_data, self.options)
        self._has_old_data = True
        self.start()

    def save_image(self) -> Path:
        """Return a copy of its directory as it is now."""
        image = self._cluster.folder / f"{self.name}.image"
        hand_on(self._directory, image)
        return image

    def take_disk(self) -> Path:
        """Like `lose_data`, but the program stays down. Return the directory."""
        self.lose_data()
        self._is_wanted = False
        return self._old_data

    def put_back(self, directory: Path, options: dict[str, object]) -> None:
        """Kill the program. It will start with a copy of this directory, and these options."""
        self.kill()
        self._lives += 1
        self.options = options
        hand_on(directory, self._directory)

    def kill(self, *, loses_power: bool = False) -> None:
        if self.process is None:
            return
        self.process.is_alive = False
        self.at_end()
        self._cluster.network.close_all(self.host, silently=loses_power)
        if loses_power:
            self._cluster.disks.lose_power(self._directory)

    async def _main(self) -> None:
        async def cancel_when_overdue() -> None:
            await self._daemon.shutdown_requested.wait()
            running.relative_deadline = SHUTDOWN_S

        with trio.CancelScope() as running:
            trio.lowlevel.spawn_system_task(cancel_when_overdue)
            if self.name in PROXIES:
                endpoints = tuple(self._cluster.servers[name].address for name in self._cluster.nodes)
                options = ProxyConfiguration(
                    endpoints=endpoints,
                    listen_addr=endpoint_of(self.name),
                    notify_s=NOTIFY_S,
                    read_from="nearest" if self._cluster.priorities else "auto",
                )
                await proxyd.run(options, self._daemon)
            else:
                await raftd.run(self._node_options(), self._daemon)

    def _node_options(self) -> NodeConfiguration:
        is_first = self.name in self._cluster.first_nodes
        members = self._cluster.first_nodes if is_first else self._cluster.nodes
        advertised = (
            endpoint_of(UNRELATED) if is_first and self._cluster.has_unrelated_cluster else self.address
        )
        usual = NodeConfiguration(
            name=self.name,
            data_dir=self._directory,
            listen_client_urls=tuple(f"http://{it}" for it in sorted({endpoint_of(self.name), self.address})),
            advertise_client_urls=(f"http://{advertised}",),
            listen_peer_urls=(peer_url_of(self.name),),
            initial_cluster=tuple((name, peer_url_of(name)) for name in members),
            initial_cluster_state="new" if is_first else "existing",
            leader_priority=self._cluster.priorities * NODE_NAMES.index(self.name),
            auto_replace_after_s=REPLACE_AFTER_S,
            snapshot_count=KEPT_ENTRIES,
            watch_progress_s=NOTIFY_S,
        )
        return replace(usual, **self.options)

    def _ended(self, result: outcome.Outcome) -> None:
        self.kill()
        story = self._cluster.story
        story.tell(f"{self.name} has ended")
        if isinstance(result, outcome.Error):
            _, others = BaseExceptionGroup("", [result.error]).split((StoreRefused, FormationRefused))
            if others and self.host in self._cluster.disks.full and not others.split(DiskFull)[1]:
                self._cluster.world.after(RESTART_S, self.start)
            elif not others and self._has_old_data:
                story.tell(f"{self.name} is refused with its old disk")
                self.lose_data()
                self.start()
            elif others or not self.may_be_removed:
                story.fail("a server has crashed", result.error)
        elif not self._daemon.shutdown_requested.is_set():
            story.fail("a server has stopped by itself", self.name)
        elif self._is_wanted:
            self.start()
