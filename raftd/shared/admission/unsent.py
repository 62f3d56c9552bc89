"""Bounds the memory of large replies that clients have not read yet.

The size of a reply is known only once it has been built. If it does not fit, it is discarded and its read is
executed again when there is room; that is safe, because the call is still open. While the budget is exceeded,
connections that have stopped reading lose their replies.
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Protocol

import trio

from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.usage import limits
from raftd.shared.usage.client import Client, limit_reached


class Holder(Protocol):
    """A client's connection."""

    client: Client

    @property
    def held_bytes(self) -> int:
        """The bytes that wait for the client."""

    @property
    def delivered_bytes(self) -> int:
        """The total that the kernel has accepted."""

    def discard_replies(self, status: Status) -> None:
        """Free the held bytes, and end their calls with `status`."""


class Deferred:
    """A read that waits for room for a reply of about `size_bytes`."""

    def __init__(
        self, holder: Holder, size_bytes: int, start: Callable[[], None], fail: Callable[[Status], None]
    ) -> None:
        self.holder = holder
        self.client = holder.client
        self.size_bytes = size_bytes
        self.start = start
        self.fail = fail


class ReplyBudget:
    """`run` must be running. `_held` and `_total_bytes` are upper bounds: they grow with each reply, and are
    measured periodically."""

    def __init__(self) -> None:
        self.deferred: OrderedDict[Holder, dict[Deferred, None]] = OrderedDict()
        """In the order of the connections' turns."""
        self._restarted: dict[Deferred, None] = {}
        self._progress: dict[Holder, tuple[int, float]] = {}
        """The connections that may hold replies, with their `delivered_bytes` and the time of that."""
        self._held: Counter[Client] = Counter()
        self._total_bytes = 0
        self._measured_at = -math.inf
        self._is_needed = trio.Event()

    def fits(self, holder: Holder) -> bool:
        """True if a large reply may be sent on this connection now."""
        if (
            not self._has_room(holder.client)
            and trio.current_time() > self._measured_at + limits.REPLIES_POLL_S
        ):
            self._measure()
        return self._has_room(holder.client)

    def sent(self, holder: Holder, size_bytes: int) -> None:
        """Record a large reply that was queued on a connection."""
        if holder not in self._progress:
            self._progress[holder] = holder.delivered_bytes, trio.current_time()
        self._add(holder.client, size_bytes)
        self._is_needed.set()

    def defer(self, read: Deferred) -> None:
        """Hold a read until there is room. The caller must call `forget` when it has ended."""
        self.deferred.setdefault(read.holder, {})[read] = None
        self._is_needed.set()

    def expected_bytes(self, holder: Holder) -> int:
        """Return the size of the reply that a connection's next deferred read waits with; 0 if it has
        none."""
        reads = self.deferred.get(holder)
        return next(iter(reads)).size_bytes if reads else 0

    def forget(self, read: Deferred) -> None:
        """Release a deferred read's place in the queue, or the room that was reserved for it."""
        if read in self._restarted:
            del self._restarted[read]
            self._add(read.client, -read.size_bytes)
        elif (reads := self.deferred.get(read.holder)) is not None:
            reads.pop(read, None)
            if not reads:
                del self.deferred[read.holder]

    async def run(self) -> None:
        """Restart deferred reads and evict stalled connections, until cancelled. This polls, because a
        notification would add a cost to every write to a socket."""
        while True:
            await self._is_needed.wait()
            is_urgent = bool(self.deferred) or self._total_bytes > limits.REPLIES_BYTES
            await trio.sleep(limits.REPLIES_POLL_S * (1 if is_urgent else 10))
            self._measure()
            if self._total_bytes > limits.REPLIES_BYTES:
                self._evict_stalled()
            self._restart()
            if not self._progress and not self.deferred:
                self._is_needed = trio.Event()

    def _has_room(self, client: Client) -> bool:
        is_within_share = client.is_proxy or self._held[client] <= limits.REPLIES_BYTES // 2
        return is_within_share and self._total_bytes <= limits.REPLIES_BYTES

    def _add(self, client: Client, size_bytes: int) -> None:
        self._held[client] += size_bytes
        self._total_bytes += size_bytes

    def _measure(self) -> None:
        now = self._measured_at = trio.current_time()
        self._held.clear()
        self._total_bytes = 0
        for read in self._restarted:
            self._add(read.client, read.size_bytes)
        for holder, (delivered_bytes, _) in list(self._progress.items()):
            if held_bytes := holder.held_bytes:
                self._add(holder.client, held_bytes)
                if holder.delivered_bytes >= delivered_bytes + limits.LARGE_REPLY_BYTES:
                    self._progress[holder] = holder.delivered_bytes, now
            else:
                del self._progress[holder]

    def _evict_stalled(self) -> None:
        """Evict stalled connections, largest first, until half of the budget is free."""
        before = trio.current_time() - limits.STALLED_S
        # A proxy always reads, however busy it is, and its connection carries the calls of many.
        stalled = [it for it, (_, at) in self._progress.items() if at <= before and not it.client.is_proxy]
        status = limit_reached(f"{limits.REPLIES_BYTES // MIB} MiB of unread replies")
        for holder in sorted(stalled, key=_held_bytes, reverse=True):
            if self._total_bytes <= limits.REPLIES_BYTES // 2:
                return
            self._add(holder.client, -holder.held_bytes)
            del self._progress[holder]
            for read in list(self.deferred.get(holder, ())):
                read.fail(status)
            holder.discard_replies(status)

    def _restart(self) -> None:
        """Restart reads round robin, first those of connections that have read all their replies."""
        turns = sorted(self.deferred, key=self._progress.__contains__)
        while turns := [holder for holder in turns if self._restart_one(holder)]:
            pass

    def _restart_one(self, holder: Holder) -> bool:
        reads = self.deferred.get(holder)
        if not reads or not self._has_room(holder.client):
            return False
        read = next(iter(reads))
        self.deferred.move_to_end(holder)
        self.forget(read)
        self._restarted[read] = None
        self._add(read.client, read.size_bytes)
        read.start()
        return True


def _held_bytes(holder: Holder) -> int:
    return holder.held_bytes
