"""The administrator declares the members, by the real reconciliation. Its calls are cut off at their
deadlines, and meet those of earlier declarations."""

import math
from collections.abc import Sequence

import trio

from clientctl.tools.members.reconciliation import Superseded, reconcile
from clientctl.tools.members.steps import Blocked, Step
from tests.full_stack.actor import RETRY_S
from tests.full_stack.addresses import STAGING, host_of, peer_url_of
from tests.full_stack.administrator import Administrator
from tests.full_stack.cluster import Cluster, Server
from tests.full_stack.vocabulary import means

FEATURE = "declared members"
DEADLINES_S = (0.55, 1.2, 2.0, 4.0)
"""The first passes while the call's first step is in flight."""
PENDING = {"pending": f"http://{host_of(STAGING)}:2390"}
"""A node that never starts."""
FORMER_NODES_RUN_S = 1.0


class Declarer(Administrator):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._declaring = trio.Lock()
        self.reached = 0
        """The number of declarations that the members have reached. One step may make two."""
        self._random = cluster.world.random("declarations")

    @property
    def is_declaring(self) -> bool:
        return self._declaring.locked()

    @means("declares {size} members", 20, FEATURE)
    async def declare(self, size: int) -> None:
        async with self._declaring:
            await self._scale(self.cluster.possible_nodes[:size])

    @means("declares {size} members after a failed upgrade", 12, FEATURE)
    async def overrule(self, size: int) -> None:
        """The failed upgrade's command is still running, and waits for a node that never starts."""
        async with self._declaring, trio.open_nursery() as nursery:
            self.has_changed_members = True
            stale = {name: it.peerURLs[0] for name, it in (await self.list_members()).items()} | PENDING
            has_declared = trio.Event()
            nursery.start_soon(self._persist, stale, has_declared)
            await has_declared.wait()
            await trio.sleep(self._random.choice((0, *DEADLINES_S[:2])))
            await self._scale(self.cluster.possible_nodes[:size])

    @means("declares the spare nodes, and restarts the former ones", 6, FEATURE)
    async def exchange(self) -> None:
        """The former nodes list only each other, and delete their data when they are removed."""
        async with self._declaring:
            self.has_changed_members = True
            spare = self.cluster.possible_nodes[len(self.cluster.first_nodes) :]
            former = [self.cluster.servers[it] for it in self.cluster.first_nodes]
            listed = tuple((it.name, peer_url_of(it.name)) for it in former)
            members = await self.list_members()
            for server in former:
                server.may_be_removed = True
                server.options = {"initial_cluster": listed, "rejoin_if_removed": True}
                _restart(server)
            everybody = {name: peer_url_of(name) for name in self.cluster.possible_nodes}
            for name in spare:
                self._start_declared(name, everybody, is_member=name in members)
            await self._reconcile({name: everybody[name] for name in spare})
            self.reached += 1
            await trio.sleep(FORMER_NODES_RUN_S)
            for server in former:
                _restart(server)
            await trio.sleep(FORMER_NODES_RUN_S)
            await self._scale(self.cluster.first_nodes)

    async def _scale(self, names: Sequence[str]) -> None:
        """Scale as the Helm chart does: remove members, stop and start nodes, and then add members."""
        self.has_changed_members = True
        servers, declared = self.cluster.servers, {name: peer_url_of(name) for name in names}
        kept = {name: it.ID for name, it in (await self.list_members()).items() if name in declared}
        for server in map(servers.get, self.cluster.nodes):
            server.options = server.options | {"rejoin_if_removed": True}
            server.may_be_removed = server.may_be_removed or server.name not in declared
        if kept:
            await self._reconcile(declared, only_remove=True)
            self._stop_all_but(declared)
        listed = declared if kept else {name: peer_url_of(name) for name in self.cluster.nodes}
        for name in declared:
            self._start_declared(name, listed, is_member=name in kept)
        await self._reconcile(declared)
        self._stop_all_but(declared)
        members = await self.list_members()
        voters = {name: it.ID for name, it in members.items() if not it.isLearner}
        if not members.keys() == voters.keys() == declared.keys() or not kept.items() <= voters.items():
            self.story.fail("the members are not the declared ones", f"{list(members)}, before {kept}")
        self.reached += 1
        self.story.count("declarations reached")

    def _stop_all_but(self, declared: dict[str, str]) -> None:
        for name in self.cluster.nodes:
            if name not in declared:
                self.cluster.servers[name].stop()

    def _start_declared(self, name: str, listed: dict[str, str], *, is_member: bool) -> None:
        if name not in self.cluster.servers:
            self.cluster.servers[name] = Server(self.cluster, name)
        server = self.cluster.servers[name]
        server.options = {
            "initial_cluster": tuple(listed.items()),
            "initial_cluster_state": "new",
            "rejoin_if_removed": True,
        }
        server.may_be_removed = False
        if not is_member:
            _restart(server)

    async def _reconcile(self, declared: dict[str, str], *, only_remove: bool = False) -> None:
        async def tell(step: Step) -> None:
            self.story.tell(f"{self.name}: {step}")

        while True:
            timeout_s = self._random.choice(DEADLINES_S)
            try:
                return await reconcile(
                    self.connection, declared, timeout_s=timeout_s, only_remove=only_remove, before=tell
                )
            except Blocked as blocked:
                # Only the leader that has recorded a declaration knows when its command began.
                if isinstance(blocked, Superseded) and len(self.story.leaders) == 1:
                    self.story.fail("an earlier declaration wins", blocked)
                self.story.tell(f"{self.name}: {blocked}")
                self.story.count("declarations resumed")
                await trio.sleep(RETRY_S)

    async def _persist(self, stale: dict[str, str], has_declared: trio.Event) -> None:
        async def tell(step: Step) -> None:
            self.story.tell(f"the failed upgrade: {step}")
            has_declared.set()

        while True:
            try:
                await reconcile(self.connection, stale, timeout_s=math.inf, before=tell)
            except Superseded:
                self.story.tell("the failed upgrade is superseded")
                return self.story.count("declarations superseded")
            except Blocked:  # it was refused its credentials
                if has_declared.is_set():
                    return None
                await trio.sleep(RETRY_S)


def _restart(server: Server) -> None:
    if server.runs:
        server.kill()
    server.start()
