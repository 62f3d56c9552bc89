"""Clients that also take locks and stand for election: by the library, or by the servers' services."""

from collections.abc import Callable

import trio

from clientctl.errors import KeyValueError, LeaseLost
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.election_pb2 import CampaignRequest, ResignRequest
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.lock_pb2 import LockRequest, UnlockRequest
from tests.full_stack.clients import TIMEOUT_S, Client
from tests.full_stack.connections import Library
from tests.full_stack.vocabulary import QUEUES, means
from tests.harness.histories.access import needs_for
from tests.harness.histories.records import Hold

LOCK, ELECTION = map(str.encode, QUEUES)
TTL_S = 2
GRAIN_S = 0.001
"""Of cluster time."""
READS_UNTIL_NOTICED = 4
WAIT_S = 1.5
"""A client leaves the queue if its turn has not come by then."""


class LockingClient(Client):
    @means("holds the lock for {ms} ms", 6, "locks")
    async def lock(self, ms: int) -> None:
        await self._take_turn(LOCK, b"", ms / 1000)

    @means("leads the election for {ms} ms", 4, "locks")
    async def lead(self, ms: int) -> None:
        await self._take_turn(ELECTION, b"v%d" % next(self._known.numbers), ms / 1000)

    @means("holds the lock {way} for {seconds} s", 3, "locks")
    async def keep_lock(self, way: str, seconds: float, wait_s: float = WAIT_S) -> None:
        if not isinstance(self.connection, Library):
            return
        try:
            await self.connection.credentials()
            await getattr(self, f"_lock_{way.replace('-', '_')}")(seconds, wait_s)
        except* KeyValueError as failed:
            self.story.count("locks lost", bool(failed.subgroup(LeaseLost)))
            self.story.tell(f"{self.name}: {LOCK.decode()}: {failed.exceptions[0]}")

    @means("waits for the lock for {seconds} s", 2, "locks")
    async def await_lock(self, seconds: float) -> None:
        await self.keep_lock("in-a-block", 0.02, seconds)

    async def _lock_in_a_block(self, seconds: float, wait_s: float) -> None:
        async with self.connection.lock(LOCK, ttl=TTL_S, timeout=wait_s):
            await self._believe(LOCK, seconds)

    async def _lock_on_a_given_lease(self, seconds: float, wait_s: float) -> None:
        """The lease's block is in another task, so cancelling that does not reach the holder."""

        async def keep(task_status: trio.TaskStatus) -> None:
            lease = None
            try:
                async with self.connection.lease(TTL_S) as lease:
                    task_status.started(lease)
                    await is_done.wait()
            except KeyValueError:
                if lease is None:
                    raise

        is_done = trio.Event()
        try:
            async with self.connection.lock(LOCK, lease=await self.tasks.start(keep), timeout=wait_s):
                await self._believe(LOCK, seconds)
        finally:
            is_done.set()

    async def _lock_twice_on_one_lease(self, seconds: float, wait_s: float) -> None:
        async with self.connection.lock(LOCK, ttl=TTL_S, timeout=wait_s) as lock:
            async with self.connection.lock(LOCK, lease=lock.lease, timeout=wait_s):
                pass
            await self._believe(LOCK, seconds)

    async def _lock_without_a_block(self, seconds: float, wait_s: float) -> None:
        lock = self.connection.lock(LOCK, ttl=TTL_S)
        if await lock.acquire(timeout=wait_s):
            await self._believe(LOCK, seconds, lambda: not lock.lost)
            await lock.release()

    @means("holds the lock until its key is deleted", 1, "locks")
    async def lose_key(self) -> None:
        await self.keep_lock("until-deleted", 0)

    async def _lock_until_deleted(self, seconds: float, wait_s: float) -> None:
        """A fault may delay the news, but not while the holder's own reads are served."""
        async with self.connection.lock(LOCK, ttl=TTL_S, timeout=wait_s) as lock:
            await self._believe(LOCK, seconds)
            await self.connection.delete(lock.key)
            self.story.count("keys of locks deleted")
            self.story.tell(f"{self.name} has the key of {LOCK.decode()} deleted")
            for _ in range(READS_UNTIL_NOTICED):
                await trio.sleep(TTL_S / 3)
                await self.connection.get(lock.key, timeout=TTL_S / 3)
            self.story.fail("a holder does not notice that its key is deleted", self.name)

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
                self.account.explains(error, needs_for("read", ELECTION), begun) or self.cluster.is_recovering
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
            left_s = requested_at + TTL_S - GRAIN_S - self.story.now
            await self._hold(name, requested_at, min(seconds, left_s))
            await self._call(UnlockRequest(key=won.key) if name == LOCK else ResignRequest(leader=won.leader))
        await self._call(rpc.LeaseRevokeRequest(ID=lease))

    async def _hold(self, name: bytes, requested_at: float, seconds: float) -> None:
        begun = self.story.now
        try:
            await self._believe(name, seconds, lambda: self.story.now < begun + seconds)
        finally:
            ended = min(self.story.now, begun + seconds)
            self._known.history.holds.append(Hold(self.name, name, requested_at, begun, ended))

    async def _believe(self, name: bytes, seconds: float, lasts: Callable[[], bool] = lambda: True) -> None:
        self.story.count("locks held")
        self.story.tell(f"{self.name} holds {name.decode()}")
        with self._known.beliefs.held(self.cluster, self.name, name, lasts):
            await trio.sleep(max(0, seconds))
