"""An undo log, to roll back the changes of a single command."""

from collections.abc import Sequence
from itertools import repeat
from typing import Any

from raftd.kv.schema.tables import Transaction
from raftd.shared.encoding.msgpack_packer import pack, unpack


class UndoableTransaction:
    """Wraps a transaction. Between `begin` and `keep` or `undo`, it records the old value of each row that
    changes."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._before: list[tuple[str, bytes]] | None = None
        """For each write: the table, and the packed keys and old values (None for new rows). They are packed
        because a million objects would stall all threads at every garbage collection, and when they are
        freed."""
        self.get = transaction.get
        self.get_all = transaction.get_all
        self.scan = transaction.scan
        self.scan_columns = transaction.scan_columns
        self.count_between = transaction.count_between

    def begin(self) -> None:
        self._before = []

    def keep(self) -> None:
        self._before = None

    def undo(self) -> None:
        """Restore the rows to their values at `begin`."""
        changed, self._before = self._before or [], None
        for table, packed in reversed(changed):
            keys, values = unpack(packed)
            for key, value in zip(keys, values or repeat(None), strict=False):
                if value is None:
                    self._transaction.delete(table, key)
                else:
                    self._transaction.put(table, key, value)

    def put(self, table: str, key: bytes, value: Any) -> None:
        self._record_old_values(table, (key,))
        self._transaction.put(table, key, value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._record_old_values(table, tuple(rows))
        self._transaction.put_all(table, rows)

    def insert(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.insert(table, key, value)
        self._record(table, (key,), None)

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.insert_all(table, rows)
        if rows:
            self._record(table, tuple(rows), None)

    def delete(self, table: str, key: bytes) -> bool:
        self._record_old_values(table, (key,))
        return self._transaction.delete(table, key)

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        self._record(table, keys, values)
        self._transaction.delete_all(table, keys, values)

    def _record_old_values(self, table: str, keys: Sequence[bytes]) -> None:
        if self._before is not None:
            values = [self.get(table, keys[0])] if len(keys) == 1 else self.get_all(table, keys)
            self._record(table, keys, values)

    def _record(self, table: str, keys: Sequence[bytes], values: Sequence[Any] | None) -> None:
        if self._before is not None:
            self._before.append((table, pack((keys, values))))
