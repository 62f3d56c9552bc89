"""Limits what a transaction may read, before it is executed.

Every node executes the transaction when it applies the command, and applies nothing else meanwhile. A request
of a few kilobytes could ask for gigabytes, or for minutes of work, and so end all nodes, again at each
restart.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from raftd.kv.evaluate.operations import Compare, Operation
from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import MvccStore, interval
from raftd.kv.requests.ranges import values_read
from raftd.kv.schema.tables import Reader, in_columns
from raftd.kv.schema.version_rows import REVISIONS, size_bytes
from raftd.shared.errors import TOO_MUCH_TO_READ, Status
from raftd.shared.etcd.key_ranges import KeyRange
from raftd.shared.pb import rpc_pb2


class ReadBudget:
    """Counts everything that a transaction will read, in order. The methods raise Status when it may be too
    much in total.

    They look at the store as it is before the transaction and count every row that they meet, including rows
    that the reply will not show. They add the changes that the transaction will have made by then: the keys
    that it has put, and, for a range with a limit, as many more as were deleted.
    """

    def __init__(self, view: MvccStore, limits: Limits) -> None:
        self._view = view
        self._limits = limits
        self._row_bytes = limits.applied_row_bytes
        self._left_bytes = limits.max_read_bytes
        self._put: dict[bytes, int] = {}
        """Bytes of key and value of each key that the transaction has put."""
        self._put_in_order: list[bytes] = []
        self._put_bytes = 0
        self._deleted = 0.0

    def compare(self, compare: Compare) -> None:
        self._look(compare.key, compare.range_end)

    def range(self, request: rpc_pb2.RangeRequest) -> None:
        """Count a range whose revision is there."""
        values = values_read(request)
        self._pay_for_puts(interval(request.key, request.range_end), request.key, values)
        self._look(request.key, request.range_end, request.revision, values and values + self._deleted)

    def put(self, request: Operation) -> None:
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            self._look(request.key, b"")
        if request.key not in self._put:
            insort(self._put_in_order, request.key)
        self._put[request.key] = len(request.key) + len(request.value)
        self._put_bytes += len(request.key) + len(request.value)

    def delete_range(self, request: Operation) -> None:
        """Count a delete. The rows that it removes are not counted, because that happens once; the reply is,
        and a second range that goes over the same rows again."""
        if request.prev_kv or (request.range_end and self._deleted == math.inf):
            values = math.inf if request.prev_kv else 0
            self._look(request.key, request.range_end, values=values, row_bytes=self._limits.read_row_bytes)
        self._deleted += math.inf if request.range_end else 1

    def _look(
        self,
        key: bytes,
        range_end: bytes,
        revision: int = 0,
        values: float = math.inf,
        row_bytes: int | None = None,
    ) -> None:
        row_bytes = row_bytes or self._row_bytes
        self._spend(row_bytes)  # also for what is not there
        metered = self._view.through(partial(_Metered, met=partial(self._pay, row_bytes)))
        metered.look(key, range_end, revision, values)

    def _pay(self, row_bytes: int, table: str, row: Any) -> None:
        if table != REVISIONS:
            self._spend(row_bytes)
        elif row is not None:
            self._spend(size_bytes(row))

    def _pay_for_puts(self, keys: KeyRange | None, key: bytes, values: float) -> None:
        """Count the transaction's own puts that a range will meet."""
        if keys is None:
            self._spend(self._put.get(key, 0) if values else 0)
            return
        order = self._put_in_order
        end = len(order) if keys.end is None else bisect_left(order, keys.end)
        met = max(0, end - bisect_left(order, keys.start))
        self._spend(met * self._row_bytes + (self._put_bytes if met and values else 0))

    def _spend(self, count_bytes: int) -> None:
        self._left_bytes -= count_bytes
        if self._left_bytes < 0:
            raise Status(*TOO_MUCH_TO_READ)


class _Metered:
    """A `Reader` that counts each row, or its absence, as soon as it has read it."""

    def __init__(self, reader: Reader, met: Callable[[str, Any], None]) -> None:
        self._reader = reader
        self._met = met

    def get(self, table: str, key: bytes) -> Any:
        row = self._reader.get(table, key)
        self._met(table, row)
        return row

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        return [self.get(table, key) for key in keys]

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        return sum(1 for _ in self.scan(table, start, end))

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        for key, row in self._reader.scan(table, start, end, reverse):
            self._met(table, row)
            yield key, row

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        return in_columns(self.scan(table, start, end))
