"""Temporary faults of a machine."""

import math
import re
from collections.abc import Callable, Iterable
from functools import partial
from itertools import product
from pathlib import Path

from raftd.duties.lease_countdown import LeaseCountdown
from raftd.node.applier import Applier
from raftd.watch.publisher import Publisher
from tests.full_stack.addresses import CLIENTS, MACHINES, NODE_NAMES, UPLOADER, host_of, peer_url_of
from tests.full_stack.cluster import Cluster, Server
from tests.full_stack.false_alarms import FalseAlarms
from tests.full_stack.lost_disks import LostDisks
from tests.full_stack.system.network import Link, PathFault
from tests.full_stack.vocabulary import PROXIES, SCRIPTED, means
from tests.harness.histories.records import Jump

GROUPS = {"all": MACHINES, "nodes": NODE_NAMES, "proxies": PROXIES, "clients": CLIENTS}


class Time:
    """Cluster time: the clock of leases, sessions and tokens."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    @means("jumps {hours} h ahead", feature="jumps")
    def jump(self, hours: float) -> None:
        self._cluster.history.jumps.append(Jump(self._cluster.story.now, hours * 3600))
        for name in self._cluster.nodes:
            self._cluster.servers[name].advance_cluster_time(hours * 3600)


class Faults:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.lost_disks = LostDisks(cluster)
        self._copies: dict[str, Path] = {}
        self._cures: list[Callable[[], object]] = []

    def names(self, who: str) -> Iterable[str]:
        """Return the machines of a group, or the one with a role or name."""
        if who in GROUPS:
            return GROUPS[who]
        if who in (*CLIENTS, UPLOADER):
            return [who]
        name = self._cluster.server_in(who)
        if name != who:
            self._cluster.story.tell(f"{who}: {name}")
        return [name]

    def heal(self) -> None:
        """End all faults now."""
        while self._cures:
            self._cures.pop()()

    @means("is killed for {seconds} s", 3)
    def kill(self, server: Server, seconds: float) -> None:
        server.kill()
        self._cure_after(seconds, server.start)

    @means("loses power for {seconds} s", 2)
    def cut_power(self, server: Server, seconds: float) -> None:
        server.kill(loses_power=True)
        self.isolate(server, "all", seconds)
        self._cure_after(seconds, server.start)

    @means("loses its disk and returns after {seconds} s", 12, feature="lost disks")
    def lose_disk(self, server: Server, seconds: float) -> None:
        if self.lost_disks.lose(server):
            self._cure_after(seconds, server.start)

    @means("runs with an empty disk for {seconds} s", 12, feature="lost disks")
    def swap_disk(self, server: Server, seconds: float) -> None:
        if self.lost_disks.shelve(server):
            server.start()
            self._cure_after(seconds, partial(self.lost_disks.give_back, server))

    @means("is stopped for {seconds} s")
    def stop(self, server: Server, seconds: float) -> None:
        server.stop()
        self._cure_after(seconds, server.start)

    @means("moves to a new address", feature=SCRIPTED)
    def move(self, server: Server) -> None:
        """It stays unless each proxy reaches two other nodes, from which it can learn the address, and
        knows the present one: a member's first URLs are no evidence of a move."""
        cluster = self._cluster
        if all(
            len(proxy.reached - {server.name}) >= 2
            and any(it.name == server.name and it.client_urls for it in proxy.table.members)
            for proxy in map(cluster.servers.get, cluster.proxies)
        ):
            cluster.story.count("moves")
            server.address = f"{server.host}:{next(cluster.free_ports)}"
            cluster.story.tell(f"{server.name} moves to {server.address}")
            self.stop(server, 0)

    @means("swaps addresses with {node}", feature=SCRIPTED)
    def swap_addresses(self, server: Server, node: str) -> None:
        """Both stay unless the proxies know two members' addresses: none follows if all members move."""
        cluster = self._cluster
        other = cluster.servers[cluster.server_in(node)]
        tables = [table for name in cluster.proxies if (table := cluster.servers[name].table)]
        if tables and all(sum(bool(it.client_urls) for it in table.members) > 1 for table in tables):
            cluster.story.tell(f"{server.name} and {other.name} have swapped")
            server.address, other.address = other.address, server.address
            self.kill(server, 0)
            self.kill(other, 0)

    @means("freezes for {seconds} s", 2)
    def freeze(self, server: Server, seconds: float) -> None:
        server.process.is_frozen = True
        self._cure_after(seconds, server.process.thaw)

    @means("is cut off from {others} for {seconds} s", 4)
    def isolate(self, server: Server, others: str, seconds: float) -> None:
        self._cut(self._both_ways(server, others), seconds)

    @means("is not heard by {others} for {seconds} s")
    def mute(self, server: Server, others: str, seconds: float) -> None:
        self._cut(self._links([server.name], self.names(others)), seconds)

    @means("does not hear {others} for {seconds} s")
    def deafen(self, server: Server, others: str, seconds: float) -> None:
        self._cut(self._links(self.names(others), [server.name]), seconds)

    @means("has up to {ms} ms to {others} for {seconds} s", 2)
    def delay_links(self, server: Server, ms: int, others: str, seconds: float) -> None:
        for link in self._both_ways(server, others):
            link.delay_s = ms / 1000
            self._cure_after(seconds, partial(setattr, link, "delay_s", 0.0))

    @means("finds the path {path} {fault} for {seconds} s", feature=SCRIPTED)
    def break_path(self, server: Server, path: str, fault: str, seconds: float) -> None:
        """`p1>n1:2379` is what p1 sends on its connections to that port, and `p1<n1:2379` what comes back."""
        source, direction, target, port = re.fullmatch(r"(.+)([<>])(.+):(\d+)", path).groups()
        network = self._cluster.network
        broken = network.path(host_of(source), f"{host_of(target)}:{port}", is_back=direction == "<")
        network.set_fault(broken, PathFault(fault))
        self._cure_after(seconds, partial(network.set_fault, broken, None))

    @means("has a name server that takes {ms} ms for {seconds} s", feature=SCRIPTED)
    def delay_lookups(self, server: Server, ms: float, seconds: float) -> None:
        self._delay(self._cluster.network.lookup_delays_s, server.host, ms / 1000, seconds)

    @means("has no name server for {seconds} s", feature=SCRIPTED)
    def fail_lookups(self, server: Server, seconds: float) -> None:
        self.delay_lookups(server, math.inf, seconds)

    @means("loses its connections", 2)
    def reset(self, server: Server) -> None:
        self._cluster.network.reset(server.host)

    @means("takes {ms} ms for a sync for {seconds} s", 2)
    def delay_disk(self, server: Server, ms: int, seconds: float) -> None:
        self._delay(self._cluster.disks.delays_s, server.host, ms / 1000, seconds)

    @means("has a disk that hangs for {seconds} s")
    def hang_disk(self, server: Server, seconds: float) -> None:
        self._cluster.disks.hung_at[server.host] = self._cluster.world.now
        self._delay(self._cluster.disks.delays_s, server.host, seconds, seconds)

    @means("runs {thread} {ms} ms late for {seconds} s", 3)
    def delay_thread(self, server: Server, thread: str, ms: int, seconds: float) -> None:
        self._delay(server.process.thread_delays_s, thread, ms / 1000, seconds)

    @means("has a full disk for {seconds} s", feature=SCRIPTED)
    def fill_disk(self, server: Server, seconds: float) -> None:
        self._cluster.disks.full.add(server.host)
        self._cure_after(seconds, partial(self._cluster.disks.full.discard, server.host))

    @means("has a cold page cache for {seconds} s", feature=SCRIPTED)
    def chill_cache(self, server: Server, seconds: float) -> None:
        self._cluster.disks.cold.add(server.host)
        self._cure_after(seconds, partial(self._cluster.disks.cold.discard, server.host))

    @means("has duties that fail for {seconds} s", feature=SCRIPTED)
    def break_duties(self, server: Server, seconds: float) -> None:
        """It neither publishes events nor expires leases."""

        def fail_there(real: Callable[..., object], *arguments: object) -> object:
            if self._cluster.world.running.host == server.host:
                raise MemoryError
            return real(*arguments)

        self._cluster.story.expected_errors += ("unexpected error in a task",)
        for kind, name in ((Publisher, "_publish_from"), (LeaseCountdown, "take_due")):
            real = getattr(kind, name)
            setattr(kind, name, lambda *arguments, real=real: fail_there(real, *arguments))
            self._cure_after(seconds, partial(setattr, kind, name, real))

    @means("applies nothing for {seconds} s", feature=SCRIPTED)
    def hold_applier(self, server: Server, seconds: float) -> None:
        world, step = self._cluster.world, Applier.step
        Applier.step = lambda applier, **options: (
            world.running.host != server.host and step(applier, **options)
        )
        self._cure_after(seconds, partial(setattr, Applier, "step", step))

    @means("spreads the false alarms {suspicions} for {seconds} s", feature=SCRIPTED)
    def spread_false_alarms(self, server: Server, suspicions: str, seconds: float) -> None:
        """They strike all programs. `suspicions` are separated by commas."""
        alarms = FalseAlarms(self._cluster)
        for suspicion in suspicions.split(","):
            alarms.begin(suspicion)
        self._cure_after(seconds, alarms.close)

    @means("has its disk copied", feature=SCRIPTED)
    def copy_disk(self, server: Server) -> None:
        self._copies[server.name] = server.save_image()

    @means("is rolled back to that copy", feature=SCRIPTED)
    def roll_back(self, server: Server) -> None:
        self._cluster.story.expected_errors += ("the data is damaged: asking",)
        server.put_back(self._copies[server.name], server.options)
        server.start()

    @means("has a clone from that copy for {seconds} s", feature=SCRIPTED)
    def clone(self, server: Server, seconds: float) -> None:
        cluster, machine = self._cluster, NODE_NAMES[-1]
        clone = cluster.servers[machine] = Server(cluster, machine)
        urls = {name: peer_url_of(name) for name in cluster.first_nodes} | {server.name: peer_url_of(machine)}
        clone.is_stray = True
        clone.put_back(
            self._copies[server.name], {"name": server.name, "initial_cluster": tuple(urls.items())}
        )
        clone.start()
        self._cure_after(seconds, lambda: cluster.servers.pop(machine).kill())

    def _delay(self, delays_s: dict[str, float], what: str, delay_s: float, seconds: float) -> None:
        delays_s[what] = delay_s
        self._cure_after(seconds, partial(delays_s.pop, what, None))

    def _links(self, sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
        pairs = product(map(host_of, sources), map(host_of, targets))
        return [self._cluster.network.link(source, target) for source, target in pairs if source != target]

    def _both_ways(self, server: Server, others: str) -> list[Link]:
        names = self.names(others)
        return self._links([server.name], names) + self._links(names, [server.name])

    def _cut(self, links: list[Link], seconds: float) -> None:
        def add(cuts: int) -> None:
            for link in links:
                link.cut_since = link.cut_since if link.cuts else self._cluster.world.now
                link.cuts += cuts

        add(1)
        self._cure_after(seconds, partial(add, -1))

    def _cure_after(self, seconds: float, cure: Callable[[], object]) -> None:
        def cure_once() -> None:
            if cure in self._cures:
                self._cures.remove(cure)
                cure()

        self._cures.append(cure)
        self._cluster.world.after(seconds, cure_once)
