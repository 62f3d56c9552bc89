"""A queue of reads that is fair among clients."""

from collections import OrderedDict, deque
from collections.abc import Hashable, Sequence
from typing import Any

from raftd.node.read import Read
from raftd.shared.tasks.waiters import Waiters


class ReadQueue:
    """Serves clients round-robin, one read each, so that a client with many reads delays only itself.

    Invariant: `_waiting` holds the clients that have reads, in the order of their turns.
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[Hashable, deque[Read[Any]]] = OrderedDict()
        self._arrival = Waiters()

    def put(self, read: Read[Any]) -> None:
        self._of(read.client).append(read)
        self._arrival.unpark()

    def put_back(self, reads: Sequence[Read[Any]]) -> None:
        """Return reads that were taken but not run to the front of the queue."""
        for read in reversed(reads):
            self._of(read.client).appendleft(read)
            self._waiting.move_to_end(read.client, last=False)

    def _of(self, client: Hashable) -> deque[Read[Any]]:
        reads = self._waiting.get(client)
        if reads is None:
            reads = self._waiting[client] = deque()
        return reads

    async def take(self, limit: int) -> list[Read[Any]]:
        """Wait for a read, then take reads until they cover at least `limit` requests or none is left."""
        while not self._waiting:
            await self._arrival.park()
        taken: list[Read[Any]] = []
        count = 0
        while count < limit and (read := self.pop()) is not None:
            taken.append(read)
            count += read.count
        return taken

    def pop(self) -> Read[Any] | None:
        """Take the read whose turn it is, if there is any."""
        if not self._waiting:
            return None
        client, reads = self._waiting.popitem(last=False)
        read = reads.popleft()
        if reads:
            self._waiting[client] = reads
        return read

    def __bool__(self) -> bool:
        return bool(self._waiting)
