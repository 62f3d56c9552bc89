"""Limits what a transaction may read, before it is executed.

Every node executes the transaction, and applies nothing else meanwhile. Without a budget, a request of a
few kilobytes could ask for gigabytes or for minutes of work, and so bring down all nodes, again at every
restart.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from raftd.kv.evaluate.operations import Compare, Operation
from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import MvccStore, View, interval
from raftd.kv.requests.ranges import values_read
from raftd.kv.schema import key_encoding
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import REVISIONS, size_bytes
from raftd.shared.bulk import yield_gil
from raftd.shared.errors import TOO_MUCH_TO_READ
from raftd.shared.etcd.key_ranges import KeyRange
from raftd.shared.pb import rpc_pb2

_ALL_VALUES: Final = math.inf


class ReadBudget:
    """Adds up what a transaction will read, operation by operation. Methods raise Status when the total may
    exceed the limit.

    The methods scan the store as it is before the transaction, and charge for every row, including rows that
    the reply will omit. They also allow for the transaction's own earlier changes: the keys that it has put
    and, for a range with a limit, one more key for each key that it has deleted.
    """

    def __init__(self, view: MvccStore, limits: Limits) -> None:
        self._view = view
        self._limits = limits
        self._row_bytes = limits.applied_row_bytes
        self._left_bytes = limits.max_read_bytes
        self._put_sizes: dict[bytes, int] = {}
        """The size of key and value for each key that the transaction has put."""
        self._sorted_put_keys: list[bytes] = []
        self._put_bytes = 0
        self._deleted_keys = 0
        self._has_deleted_range = False

    def compare(self, compare: Compare) -> None:
        self._charge_scan(compare.key, compare.range_end)

    def range(self, request: rpc_pb2.RangeRequest) -> None:
        """Charge for a range whose revision is known to be readable."""
        values = values_read(request)
        self._charge_puts(interval(request.key, request.range_end), request.key, values)
        if values:
            values = _ALL_VALUES if self._has_deleted_range else values + self._deleted_keys
        self._charge_scan(request.key, request.range_end, request.revision, values)

    def put(self, request: Operation) -> None:
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            self._charge_scan(request.key, b"")
        if request.key not in self._put_sizes:
            insort(self._sorted_put_keys, request.key)
        self._put_sizes[request.key] = len(request.key) + len(request.value)
        self._put_bytes += len(request.key) + len(request.value)

    def delete_range(self, request: Operation) -> None:
        """Charge for a delete's reply, and for any range delete after the first, which may scan the same rows
        again. Removing rows is free, because each row is removed only once."""
        if request.prev_kv or (request.range_end and self._has_deleted_range):
            values = _ALL_VALUES if request.prev_kv else 0
            self._charge_scan(
                request.key, request.range_end, values=values, row_bytes=self._limits.read_row_bytes
            )
        if request.range_end:
            self._has_deleted_range = True
        else:
            self._deleted_keys += 1

    def read_previous(self, key: bytes, range_end: bytes) -> Iterator[bytes]:
        """Yield the serialized KeyValues for a delete's reply, and charge for them as `delete_range` does."""
        row_bytes = self._limits.read_row_bytes
        self._spend(row_bytes)
        return self._metered(row_bytes).serialized(key, range_end)

    def _metered(self, row_bytes: int) -> View:
        return self._view.through(partial(_Metered, on_rows=partial(self._charge_rows, row_bytes)))

    def _charge_scan(
        self,
        key: bytes,
        range_end: bytes,
        revision: int = 0,
        values: float = _ALL_VALUES,
        row_bytes: int | None = None,
    ) -> None:
        """Charge for the rows of a range, and for the values of up to `values` of its keys."""
        row_bytes = row_bytes or self._row_bytes
        self._spend(row_bytes)  # a lookup costs something even if it finds nothing
        keys, view = interval(key, range_end), self._view
        # If neither values, nor an old revision, nor long keys are involved, counting the rows is enough.
        if keys is not None and not (values or revision or view.has_links):
            self._spend(row_bytes * (key_encoding.count(view.reader, *keys, has_links=False) or 0))
            return
        self._metered(row_bytes).look(key, range_end, revision, values)

    def _charge_rows(self, row_bytes: int, table: str, rows: Sequence[Any]) -> None:
        yield_gil()
        self._spend(sum(map(size_bytes, filter(None, rows))) if table == REVISIONS else row_bytes * len(rows))

    def _charge_puts(self, keys: KeyRange | None, key: bytes, values: float) -> None:
        """Charge for the transaction's own puts that fall within a range."""
        if keys is None:
            self._spend(self._put_sizes.get(key, 0) if values else 0)
            return
        order = self._sorted_put_keys
        end = len(order) if keys.end is None else bisect_left(order, keys.end)
        put_count = max(0, end - bisect_left(order, keys.start))
        self._spend(put_count * self._row_bytes + (self._put_bytes if put_count and values else 0))

    def _spend(self, count_bytes: int) -> None:
        self._left_bytes -= count_bytes
        if self._left_bytes < 0:
            raise TOO_MUCH_TO_READ.status()


class _Metered:
    """A `Reader` that reports rows, or their absence, as soon as they have been read."""

    def __init__(self, reader: Reader, on_rows: Callable[[str, Sequence[Any]], None]) -> None:
        self._reader = reader
        self._on_rows = on_rows

    def get(self, table: str, key: bytes) -> Any:
        row = self._reader.get(table, key)
        self._on_rows(table, (row,))
        return row

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        rows = self._reader.get_all(table, keys)
        self._on_rows(table, rows)
        return rows

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        return sum(1 for _ in self.scan(table, start, end))

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        for key, row in self._reader.scan(table, start, end, reverse):
            self._on_rows(table, (row,))
            yield key, row

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        for keys, rows in self._reader.scan_columns(table, start, end):
            self._on_rows(table, rows)
            yield keys, rows
