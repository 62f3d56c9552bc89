"""Clients that also take locks and stand for election: by the library, or by the servers' services."""

import trio

from clientctl.errors import KeyValueError
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.election_pb2 import CampaignRequest, ResignRequest
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.lock_pb2 import LockRequest, UnlockRequest
from tests.full_stack.clients import TIMEOUT_S, Client
from tests.full_stack.connections import Library
from tests.full_stack.vocabulary import QUEUES, means
from tests.histories.access import needs_for
from tests.histories.records import Hold

LOCK, ELECTION = map(str.encode, QUEUES)
TTL_S = 2
WAIT_S = 1.5
"""A client leaves the queue if its turn has not come by then."""


class LockingClient(Client):
    @means("holds the lock for {ms} ms", 6, "locks")
    async def lock(self, ms: int) -> None:
        await self._take_turn(LOCK, b"", ms / 1000)

    @means("leads the election for {ms} ms", 4, "locks")
    async def lead(self, ms: int) -> None:
        await self._take_turn(ELECTION, b"v%d" % next(self._known.numbers), ms / 1000)

    @means("observes the election", 1, "locks")
    async def observe(self) -> None:
        self.tasks.start_soon(self._observe)

    async def lead_until_observed(self) -> None:
        """Win the election until every observer that is still open has shown that."""
        while any(seen != b"last" for seen in self._known.observed.values()):
            await self._take_turn(ELECTION, b"last", 0.1)

    async def _observe(self) -> None:
        def take(leader: KeyValue) -> None:
            self._known.observed[number] = leader.value
            self.story.count("leaders observed")

        number, begun = next(self._known.numbers), self.story.now
        self._known.observed[number] = b""
        try:
            await self.connection.observe(ELECTION, take)
        except KeyValueError as error:
            if not (
                self.account.explains(error, needs_for("read", ELECTION), begun)
                or self.cluster.restore_options
            ):
                self.story.fail("an observer is cancelled for no reason", f"{self.name}: {error}")
        del self._known.observed[number]

    async def _take_turn(self, name: bytes, value: bytes, seconds: float) -> None:
        take = self._by_library if isinstance(self.connection, Library) else self._by_service
        try:
            await take(name, value, seconds)
        except* KeyValueError as failed:
            self.story.tell(f"{self.name}: {name.decode()}: {failed.exceptions[0]}")

    async def _by_library(self, name: bytes, value: bytes, seconds: float) -> None:
        library, requested_at = self.connection, self.story.now
        await library.credentials()
        turn = (
            library.lock(name, ttl=TTL_S)
            if name == LOCK
            else library.election(name, ttl=TTL_S).campaign(value)
        )
        with trio.move_on_after(WAIT_S) as waiting:
            async with turn:
                waiting.relative_deadline = TIMEOUT_S
                await self._hold(name, requested_at, seconds)

    async def _by_service(self, name: bytes, value: bytes, seconds: float) -> None:
        lease, requested_at = next(self._known.numbers), self.story.now
        if not await self._call(rpc.LeaseGrantRequest(ID=lease, TTL=TTL_S)):
            return
        request = LockRequest(name=name) if name == LOCK else CampaignRequest(name=name, value=value)
        request.lease = lease
        if won := await self._call(request, WAIT_S):
            await self._hold(name, requested_at, min(seconds, requested_at + TTL_S - self.story.now))
            await self._call(UnlockRequest(key=won.key) if name == LOCK else ResignRequest(leader=won.leader))
        await self._call(rpc.LeaseRevokeRequest(ID=lease))

    async def _hold(self, name: bytes, requested_at: float, seconds: float) -> None:
        begun = self.story.now
        self.story.count("locks held")
        self.story.tell(f"{self.name} holds {name.decode()}")
        try:
            await trio.sleep(max(0, seconds))
        finally:
            ended = min(self.story.now, begun + seconds)
            self._known.history.holds.append(Hold(self.name, name, requested_at, begun, ended))
