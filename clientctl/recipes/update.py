"""The steps of `Client.update`. Each client calls the caller's function between them, on the caller's own
thread:

    while not await update.write(function(await update.read())):
        pass
    update.end()  # also after an exception
"""

import math
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from clientctl.arguments.durations import Duration, key_ttl_of, seconds_of
from clientctl.errors import KeyValueError, NotDone, OutcomeUnknown, WaitTimeout
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.outages import is_outage
from clientctl.requests import Data, compare, put_request, range_request, to_bytes, txn_request
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import TxnRequest

UPDATE_PAUSE_MIN_S: Final = 0.004
UPDATE_PAUSE_MAX_S: Final = 0.25
"""After a conflict, an update pauses for a random time below a bound that doubles between these two."""
UPDATE_FAIR_SHARE: Final = 0.1
"""If a call fails with less than this fraction of the update's timeout left for it, the error names the
update's own slowness instead of the server."""
UPDATE_CONFLICTS_MAX: Final = 1000
"""An update gives up after this many conflicts, which take about two minutes."""
UPDATE_STALL_S: Final = 2.0
"""A queued update goes ahead anyway if no other update of its key has succeeded for this long."""


class UpdateTurns:
    """Makes one client's updates of the same key take turns. The queues only avoid conflicts, so an update
    may leave its queue and go ahead at any time. It does so after `timeout_s` at the latest."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._queues: dict[bytes, _Queue] = {}

    async def wait(self, key: bytes, update: Update, deadline: float) -> None:
        """Wait until the earlier updates of the key have ended or stalled, or until `deadline`."""
        queue = self._queues.setdefault(key, _Queue())
        turn = queue.turns[update] = trio.Event()
        if len(queue.turns) == 1:
            return
        joined_at = trio.current_time()
        while not turn.is_set():
            limit = min(deadline, max(joined_at, queue.moved_at) + UPDATE_STALL_S)
            if trio.current_time() >= limit:
                return
            with trio.move_on_at(limit):
                await turn.wait()

    def leave(self, key: bytes, update: Update) -> None:
        queue = self._queues.get(key)
        if queue is None or queue.turns.pop(update, None) is None:
            return
        if queue.turns:
            # Only a success shows that waiting is worthwhile. In an outage, all fail within one timeout.
            if update.is_written:
                queue.moved_at = trio.current_time()
            next(iter(queue.turns.values())).set()
        else:
            del self._queues[key]


class _Queue:
    def __init__(self) -> None:
        self.turns: dict[Update, trio.Event] = {}
        self.moved_at = -math.inf


class Update:
    """One read-modify-write of a key. `value` is what the last `write` has tried to store."""

    def __init__(
        self,
        client: RecipeClient,
        turns: UpdateTurns,
        key: Data,
        ttl: Duration | None,
        timeout: Duration | None,
    ) -> None:
        self.value = b""
        self.is_written = False
        self._client = client
        self._turns = turns
        self._needs_turn = True
        self._ttl = None if ttl is None else key_ttl_of(ttl)
        self._key = to_bytes(key)
        self._timeout_s = None if timeout is None else seconds_of(timeout)
        self._deadline: float | None = None
        self._read_pair = KeyValue()
        self._conflicts = 0
        self._pause_bound_s = UPDATE_PAUSE_MIN_S

    async def read(self) -> bytes | None:
        """Return the key's value, or None if there is no such key."""
        if self._needs_turn:
            self._needs_turn, remaining_s = False, self._remaining_s()
            # Wait for at most half of the timeout, and leave the rest for the update itself.
            wait_s = self._turns.timeout_s if remaining_s is None else remaining_s / 2
            await self._turns.wait(self._key, self, trio.current_time() + wait_s)
        request = range_request(self._key)
        reply = await self._call(lambda: self._client.execute_range(request, timeout=self._remaining_s()))
        self._read_pair = reply.kvs[0] if reply.kvs else KeyValue()
        return self._read_pair.value if reply.kvs else None

    async def write(self, value: Data) -> bool:
        """Store `value` and return True, unless the key has changed since `read`. Then pause, and return
        False."""
        if not isinstance(value, bytes | str):
            raise TypeError(f"the update function must return bytes or str, not {type(value).__name__}")
        self.value = to_bytes(value)
        unchanged = compare(self._key, "mod", "=", self._read_pair.mod_revision)
        put = put_request(self._key, self.value, ignore_lease=bool(self._read_pair.lease))
        if self._ttl is not None and not self._read_pair.lease:
            put.lease = await self._call(partial(self._grant, self._ttl))
        try:
            self.is_written = await self._call(lambda: self._transact(txn_request([unchanged], [put])))
        except NotDone:  # after an unknown outcome, keep the lease: the key may be attached to it
            await self._revoke(put.lease)
            raise
        if not self.is_written:
            await self._revoke(put.lease)
            await self._back_off()
        return self.is_written

    def end(self) -> None:
        """Let the next update of the key begin. Call it on the client's thread."""
        self._needs_turn = False  # a cancelled `read` may not have begun yet
        self._turns.leave(self._key, self)

    async def _grant(self, ttl: int) -> int:
        try:
            grant = await self._client.lease_grant(ttl, timeout=self._remaining_s())
        except OutcomeUnknown as error:  # the key is certainly unchanged
            raise NotDone.from_status(error.as_status()) from error
        if ttl < grant.TTL:
            await self._revoke(grant.ID)
            raise ValueError(
                f"ttl must be at least {grant.TTL} s, the server's shortest; for a shorter window, put its "
                "number into the key"
            )
        return grant.ID

    async def _revoke(self, lease_id: int) -> None:
        if lease_id:
            await self._client.revocations.give_up(lease_id)

    async def _call[Value](self, execute: Callable[[], Awaitable[Value]]) -> Value:
        """Make one call to a server. Raises `WaitTimeout` if the function and the conflicts have used up the
        timeout, or so much of it that a failed call says nothing about the server."""
        remaining_s = self._remaining_s()
        timeout_s = self._timeout_s
        if remaining_s is None or not timeout_s or remaining_s > timeout_s * UPDATE_FAIR_SHARE:
            return await execute()
        if not remaining_s:
            raise self._timeout_error()
        try:
            return await execute()
        except NotDone as error:
            if is_outage(error):
                raise self._timeout_error() from None
            raise

    def _timeout_error(self) -> WaitTimeout:
        causes = f"its function and {self._conflicts} conflicts" if self._conflicts else "its function"
        text = f"the update of {quoted(self._key)} timed out: {causes} used up {self._timeout_s:g} s"
        return WaitTimeout(errors.ABORTED, text)

    async def _transact(self, request: TxnRequest) -> bool:
        try:
            return (await self._client.execute_txn(request, timeout=self._remaining_s())).succeeded
        except OutcomeUnknown as error:
            # Only etcd needs a retry here. A retry is unsafe for a new key, because the first attempt may
            # have created it, and somebody may have deleted it again.
            if self._client.has_sessions() or not self._read_pair.mod_revision:
                raise
            first_error = error
        # etcd does not recognize a retry, but the condition lets at most one of the two attempts succeed.
        request.failure.add(request_range=range_request(self._key))
        try:
            reply = await self._client.execute_txn(request, timeout=self._remaining_s())
        except KeyValueError:
            raise first_error from None
        if reply.succeeded or any(map(self._is_other_clients_write, reply.responses[0].response_range.kvs)):
            return reply.succeeded
        raise first_error

    def _is_other_clients_write(self, pair: KeyValue) -> bool:
        """True if `pair` is the version that directly follows the one read, and is not this update's."""
        previous = self._read_pair
        is_next = pair.create_revision == previous.create_revision and pair.version == previous.version + 1
        return is_next and pair.value != self.value

    async def _back_off(self) -> None:
        self._conflicts += 1
        pause_s = random.uniform(0, self._pause_bound_s)
        remaining_s = self._remaining_s()
        if remaining_s is not None and pause_s >= remaining_s:
            raise self._timeout_error()
        if self._conflicts >= UPDATE_CONFLICTS_MAX:
            text = (
                f"the update of {quoted(self._key)} failed after {self._conflicts} conflicts with other "
                "writers"
            )
            raise NotDone(errors.ABORTED, text)
        self._pause_bound_s = min(2 * self._pause_bound_s, UPDATE_PAUSE_MAX_S)
        await trio.sleep(pause_s)

    def _remaining_s(self) -> float | None:
        """Return the timeout of the next call; None for the client's default."""
        if self._timeout_s is None:
            return None
        self._deadline = self._deadline or trio.current_time() + self._timeout_s
        return max(0.0, self._deadline - trio.current_time())
