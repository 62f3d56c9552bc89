"""A read, and reads whose state is there and that wait for a thread."""

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import trio

from raftd import config
from raftd.kv.schema.tables import BlockReader, Reader
from raftd.shared.http2.chunks import Serialized
from raftd.store import AppliedView, ReadTransaction

R = TypeVar("R", bytes, list[bytes], Serialized)


@dataclass(slots=True, eq=False)
class Read(Generic[R]):
    """A read. `run` gets a read transaction on a worker thread and returns a serialized reply, or the replies
    of `count` requests that are answered together, or raises. `done` gets that, or the exception: a Status,
    or what nobody expected.

    `deadline` is a time of Trio's clock. A read that is not `linearizable` waits until this node has reached
    `min_revision` (read-your-writes) and `min_applied_index`, which also covers writes without a revision. A
    caller that has left sets `abandoned`. `has_room` is asked before the read runs; if it returns False, the
    read waits until `Reads.go_on`, so that a client that takes no answers does not fill the memory. Reads of
    different values of `client` take turns. With `confirms_only` nothing is read: `done` gets b"" when the
    round has ended, which proves that whoever led when the read arrived was still the leader. `internal`
    reads come from this process and are not counted.

    `run_early` may answer it from a state that is applied and not committed yet. It returns None if that
    would take long: everybody waits for the thread on which it runs.

    `run_applied` may do so on any thread, however long it takes.

    A `run` that refuses large replies (REPLY_TOO_LARGE) comes with `run_large`, which makes them: it runs
    when no other one does, and the clients have taken enough.
    """

    run: Callable[[ReadTransaction], R]
    done: Callable[[R | Exception], None] = lambda _: None
    count: int = 1
    linearizable: bool = True
    scan: bool = False
    is_page: bool = False
    """True if a scan surely looks at few keys."""
    cost_keys: int = config.PAGE_KEYS
    """If it is small, it takes about as long as reading so many keys."""
    run_early: Callable[[Reader], R | None] | None = None
    run_applied: Callable[[AppliedView], R] | None = None
    min_revision: int = 0
    min_applied_index: int = 0
    deadline: float = math.inf
    abandoned: bool = False
    has_room: Callable[[], bool] = lambda: True
    client: Hashable = None
    confirms_only: bool = False
    has_begun: bool = False
    """Set when a thread has taken the read: from then on its deadline does not count."""
    run_large: Callable[[BlockReader], R] | None = None
    internal: bool = False

    @property
    def is_small(self) -> bool:
        """True unless it surely takes long."""
        return not self.scan or self.run_early is not None


class ReadQueue:
    """Reads whose state is there, until a task takes them to a thread. Clients take turns, one read each, so
    that a client with many reads holds up nobody but itself.

    Invariant: `_waiting` holds the clients in the order of their turns, and none without reads.
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[Hashable, deque[Read[Any]]] = OrderedDict()
        self._arrival = trio.lowlevel.ParkingLot()

    def put(self, reads: Sequence[Read[Any]]) -> None:
        for read in reads:
            self._of(read.client).append(read)
        if reads:
            self._arrival.unpark(count=len(reads))

    def put_back(self, reads: Sequence[Read[Any]]) -> None:
        """Put reads back to the front that were taken and not executed."""
        for read in reversed(reads):
            self._of(read.client).appendleft(read)
            self._waiting.move_to_end(read.client, last=False)

    def _of(self, client: Hashable) -> deque[Read[Any]]:
        reads = self._waiting.get(client)
        if reads is None:
            reads = self._waiting[client] = deque()
        return reads

    async def take(self, limit: int) -> list[Read[Any]]:
        """Wait for the first read, and return reads that answer `limit` requests or a few more."""
        while not self._waiting:
            await self._arrival.park()
        taken: list[Read[Any]] = []
        count = 0
        while self._waiting and count < limit:
            client, reads = self._waiting.popitem(last=False)
            taken.append(reads.popleft())
            count += taken[-1].count
            if reads:
                self._waiting[client] = reads
        return taken
