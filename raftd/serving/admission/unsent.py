"""Accounts for all bytes that clients have not read yet, and decides when a client has stalled.

The account covers everything that waits for a client: in the socket, in HTTP/2's queues, and in a stream's
`Backlog`. The size of a reply is known only once it has been built. If it does not fit, it is discarded and
its read is executed again when there is capacity; that is safe, because the call is still open.
"""

from collections import OrderedDict
from typing import Final

import trio

from raftd.serving.admission.lanes import Ticket
from raftd.serving.admission.shares import has_share, limit_reached
from raftd.serving.transport.admission import Account, Admission, Connection
from raftd.serving.usage.client import NOBODY, Client
from raftd.shared.budgets import BUFFER_BYTES, SMALL_BYTES, STALL_S
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.limits import MIB
from raftd.shared.tasks.containment import Contained, supervise
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.waiters import Waiters

PRESSED_STALL_S: Final = 1.0
"""The stall timeout while the budget is used up and another client needs capacity. Otherwise `STALL_S`
applies."""
STALL_CHECK_S: Final = PRESSED_STALL_S / 4
RELIEVED_BYTES: Final = BUFFER_BYTES // 2
"""Under pressure, stalled clients are dropped until no more than this is left."""


class Holder(Account):
    """One connection's part of the account. Its bytes are charged to `client`, who made the connection's last
    call."""

    def __init__(self, unsent: UnsentBytes, connection: Connection) -> None:
        self.unsent = unsent
        self.connection = connection
        self.client: Client = NOBODY
        self.unsent_bytes = 0

    def has_capacity(self, size_bytes: int = 0) -> bool:
        """True if more may be queued for this connection. A proxy's connection gets more, because it carries
        the replies of many clients. A reply of known size must leave at least as much of the reserve as it
        takes."""
        held_bytes = 0 if self.client.is_proxy else self.client.unsent_bytes
        return has_share(held_bytes + 2 * size_bytes, self.unsent.counted_bytes, BUFFER_BYTES)

    def count_unsent(self, change_bytes: int) -> None:
        self.unsent_bytes += change_bytes
        self.client.unsent_bytes += change_bytes
        self.unsent.on_changed(self, change_bytes)

    def belongs_to(self, client: Client) -> None:
        self.client.unsent_bytes -= self.unsent_bytes
        self.client = client
        client.unsent_bytes += self.unsent_bytes

    def on_dropped(self, status: Status) -> None:
        """Called when stalled responses have been ended."""


class Backlog:
    """The size of the messages that one stream holds above the transport, which its producers keep near
    `limit_bytes`. `holder` is None for a stream that is not accounted."""

    def __init__(self, holder: Holder | None, limit_bytes: int) -> None:
        self._holder = holder
        self._limit_bytes = limit_bytes
        self.size_bytes = 0

    @property
    def free_bytes(self) -> int:
        """How many more bytes the backlog may hold now. An empty backlog always has room, so a producer that
        waits for the backlog to shrink is always woken."""
        has_capacity = self._holder is None or self._holder.has_capacity()
        return (self._limit_bytes if has_capacity else min(self._limit_bytes, SMALL_BYTES)) - self.size_bytes

    def add(self, change_bytes: int) -> None:
        self.size_bytes += change_bytes
        if self._holder is not None:
            self._holder.count_unsent(change_bytes)

    def close(self) -> None:
        """Leave the account, because the stream has ended."""
        if self._holder is not None:
            self._holder.count_unsent(-self.size_bytes)
            self._holder = None


class UnsentBytes(Admission):
    """The account of one port. The peer port has no admission, and uses this class only to detect stalled
    peers. `run` must be running."""

    def __init__(self) -> None:
        self.total_bytes = 0
        self._overshoot_bytes = 0
        self.deferred: OrderedDict[Holder, dict[Ticket, int]] = OrderedDict()
        """The reads that wait for capacity, with the sizes of their replies; in the order of the turns."""
        self._reserved: dict[Ticket, int] = {}
        """The deferred reads that run again. Their holders' bytes include these sizes."""
        self._holders: dict[Holder, None] = {}
        """The holders that have unsent bytes."""
        self._has_holders = trio.Event()
        self._capacity_waiters = Waiters()
        self._is_restart_scheduled = False

    def open(self, connection: Connection) -> Account:
        return Holder(self, connection)

    @property
    def counted_bytes(self) -> int:
        """The total, without the excess of the reply that crossed the budget. A slow client may take minutes
        to read that, and meanwhile the others need the reserve."""
        return self.total_bytes - self._overshoot_bytes

    def on_changed(self, holder: Holder, change_bytes: int) -> None:
        was_within_budget = self.total_bytes < BUFFER_BYTES
        self.total_bytes += change_bytes
        excess_bytes = max(0, self.total_bytes - BUFFER_BYTES)
        self._overshoot_bytes = (
            excess_bytes if was_within_budget else min(self._overshoot_bytes, excess_bytes)
        )
        if holder.unsent_bytes:
            self._holders[holder] = None
            self._has_holders.set()
        else:
            self._holders.pop(holder, None)
        if change_bytes < 0 and (self.deferred or self._capacity_waiters) and not self._is_restart_scheduled:
            self._is_restart_scheduled = True
            Poller.get().call_soon(self._restart)

    def defer(self, holder: Holder, read: Ticket, size_bytes: int) -> None:
        """Start a read again once its holder has capacity. The caller must call `forget` when the read
        ends."""
        self.deferred.setdefault(holder, {})[read] = size_bytes

    def forget(self, holder: Holder, read: Ticket) -> None:
        """Release a deferred read's place in the queue, or the bytes that were reserved for it."""
        if read in self._reserved:
            holder.count_unsent(-self._reserved.pop(read))
        elif (reads := self.deferred.get(holder)) is not None:
            reads.pop(read, None)
            if not reads:
                del self.deferred[holder]

    async def wait_for_capacity(self) -> None:
        """Wait until some client has capacity. Large replies on session streams cannot be discarded."""
        while not has_share(0, self.counted_bytes - sum(self._reserved.values()), BUFFER_BYTES):
            await self._capacity_waiters.park()

    async def run(self) -> None:
        """End the stalled responses, until cancelled."""
        await supervise(self._run)

    async def _run(self) -> None:
        while True:
            await self._has_holders.wait()
            await trio.sleep(STALL_CHECK_S)
            self._drop_stalled()
            if not self._holders:
                self._has_holders = trio.Event()

    def _drop_stalled(self) -> None:
        """Under pressure, drop the largest first, until half of the budget is free."""
        parties = len(self._holders.keys() | self.deferred.keys()) + len(self._capacity_waiters)
        is_pressed = self.total_bytes >= BUFFER_BYTES and parties > 1
        for holder in sorted(self._holders, key=_unsent_bytes, reverse=True):
            # A proxy always reads, however busy it is.
            if is_pressed and self.total_bytes > RELIEVED_BYTES and not holder.client.is_proxy:
                stall_s, status = PRESSED_STALL_S, too_many_unread()
            else:
                stall_s, status = float(STALL_S), _STALLED
            with Contained("connection", holder.connection.close, peer=holder.connection.peer):
                if holder.connection.drop_stalled(stall_s, status):
                    holder.on_dropped(status)
                    for read in list(self.deferred.get(holder, ())):
                        read.refuse(status)

    def _restart(self) -> None:
        """Restart deferred reads round robin. Connections that have read all their replies go first."""
        self._is_restart_scheduled = False
        self._capacity_waiters.unpark_all()
        holders = sorted(self.deferred, key=self._holders.__contains__)
        while holders:
            holders = [holder for holder in holders if self._restart_one(holder)]

    def _restart_one(self, holder: Holder) -> bool:
        reads = self.deferred.get(holder)
        if not reads:
            return False
        read, size_bytes = next(iter(reads.items()))
        if not holder.has_capacity(size_bytes):
            return False
        self.deferred.move_to_end(holder)
        self.forget(holder, read)
        self._reserved[read] = size_bytes
        holder.count_unsent(size_bytes)
        read.start()
        return True


_STALLED: Final = Status(UNAVAILABLE, f"raftd: the client has read nothing for {STALL_S} s")


def too_many_unread() -> Status:
    return limit_reached(f"{BUFFER_BYTES // MIB} MiB of unread replies")


def _unsent_bytes(holder: Holder) -> int:
    return holder.unsent_bytes
