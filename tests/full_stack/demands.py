"""Clients that fail the story if their calls are not served as `tests.harness.service.table` says."""

from contextlib import closing, suppress

import trio

from clientctl.connection.link import dial
from clientctl.errors import Compacted
from clientctl.user import User
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from tests.full_stack.addresses import endpoint_of
from tests.full_stack.holders import HoldingClient
from tests.full_stack.json_link import Request
from tests.full_stack.vocabulary import SCRIPTED, means
from tests.harness.service.clients import SteadyClients
from tests.harness.service.table import RESTART_S, Effect, Situation
from tests.harness.service.waits import judge, printed

ONSET_S = 1.5
CATCH_UP_S = 3.0
LONG_LEASES = 3


async def _is_ready(endpoint: str) -> bool:
    with closing(Request(endpoint, "/readyz")) as request:
        await request.start("GET")
        return await request.status() == 200


class DemandingClient(HoldingClient):
    is_demanding = False

    @means("demands service while {others} is {effect} for {seconds} s", feature=SCRIPTED)
    async def demand_service(self, others: str, effect: str, seconds: float) -> None:
        """The fault must strike n1 or all `nodes`, and begin `ONSET_S` after this step."""
        cluster, story, self.is_demanding = self.cluster, self.story, True
        start, nodes = story.now + ONSET_S, {name: endpoint_of(name) for name in cluster.nodes}
        dial_as = (
            User(self.account.user, self.account.password()).dialling(dial) if cluster.has_users else dial
        )
        clients = SteadyClients(
            nodes, ["n1", "n2"], endpoint_of("p1"), dial_as, _is_ready, lambda: story.now, LONG_LEASES
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(clients.run)
            struck = frozenset(nodes if others == "nodes" else [others])
            during = Situation(Effect[effect], struck, cluster.leader in struck, len(struck) == 1)
            await trio.sleep(start + 0.01 - story.now)
            during = during._replace(sync_s=max(cluster.disks.delays_s.values(), default=0.0))
            clients.prepare_for(during)
            await trio.sleep(seconds + CATCH_UP_S)
            with trio.move_on_after(RESTART_S):
                while not clients.are_all_served_since(start + seconds):
                    await trio.sleep(0.1)
            waits = judge("during", during, start, start + seconds, clients.attempts)
            waits += judge(
                "after", during._replace(is_over=True), start + seconds, story.now, clients.attempts
            )
            nursery.cancel_scope.cancel()
        self.is_demanding = False
        for line in printed(waits).splitlines():
            story.tell(line)
        if problems := [wait.problem for wait in waits if wait.problem]:
            story.fail("calls are not served", "\n".join(problems))
        for lease in clients.leases:
            while (
                not await self._call(rpc.LeaseRevokeRequest(ID=lease))
                and await self._remaining_s(lease) != -1
            ):
                await trio.sleep(0.1)

    @means("demands the next {count} events of {keys} within {seconds} s", feature=SCRIPTED)
    async def demand_events(self, count: int, keys: str, seconds: float) -> None:
        """They must have their previous values, whatever is compacted meanwhile."""
        first, _, end = keys.encode().partition(b"..")
        request, events = rpc.WatchCreateRequest(key=first, range_end=end, prev_kv=True), []

        def take(response: rpc.WatchResponse) -> None:
            events.extend(event for event in response.events if event.HasField("prev_kv"))
            if len(events) >= count:
                waiting.cancel()

        with trio.move_on_after(seconds) as waiting, suppress(Compacted):
            await self.connection.follow(request, take)
        self.story.tell(f"{self.name} has {len(events)} events")
        if len(events) < count:
            self.story.fail("a slow revision is not delivered", f"{len(events)} of {count} events")

    @means("puts {key}, and reads it while the other nodes are frozen for {seconds} s", feature=SCRIPTED)
    async def outlast_quorum(self, key: str, seconds: float) -> None:
        """Only the node in the client's name keeps running. A proxy has none, so n1 does."""
        first = self.name.partition("-at-")[2]
        survivor = first if first in self.cluster.nodes else "n1"
        written = await self.put(key)
        for name in self.cluster.nodes:
            if name != survivor:
                process = self.cluster.servers[name].process
                process.is_frozen = True
                self.cluster.world.after(seconds, process.thaw)
        reply = await self._call(rpc.RangeRequest(key=key.encode(), serializable=True), seconds)
        if reply is not None and reply.header.revision >= written.header.revision:
            self.story.tell(f"{self.name} has read its write without a quorum")
        elif survivor == first or self._error != errors.REVISION_UNREACHABLE:
            self.story.fail("a serializable read needs a quorum", f"{self.name}: {self._error}")
