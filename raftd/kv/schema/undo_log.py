"""A transaction that can take back what one command has changed."""

from collections.abc import Sequence
from itertools import repeat
from typing import Any

from raftd.kv.schema.tables import Transaction
from raftd.shared.encoding.msgpack_packer import pack, unpack


class UndoableTransaction:
    """Passes everything on to `transaction`. Between `begin` and `commit` or `undo` it remembers the former
    value of each row that changes."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._before: list[tuple[str, bytes]] | None = None
        """Table, and packed keys and former values of what was changed together; None instead of values: the
        rows are new. As objects, a million rows would hold up all other threads at each garbage collection,
        and when they are freed."""
        self.get = transaction.get
        self.get_all = transaction.get_all
        self.scan = transaction.scan
        self.scan_columns = transaction.scan_columns
        self.count_between = transaction.count_between

    def begin(self) -> None:
        self._before = []

    def commit(self) -> None:
        self._before = None

    def undo(self) -> None:
        """Put the rows back as they were at `begin`."""
        changed, self._before = self._before or [], None
        for table, packed in reversed(changed):
            keys, values = unpack(packed)
            for key, value in zip(keys, values or repeat(None), strict=False):
                if value is None:
                    self._transaction.delete(table, key)
                else:
                    self._transaction.put(table, key, value)

    def put(self, table: str, key: bytes, value: Any) -> None:
        self._remember(table, (key,))
        self._transaction.put(table, key, value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._remember(table, tuple(rows))
        self._transaction.put_all(table, rows)

    def insert(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.insert(table, key, value)
        self._note(table, (key,), None)

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.insert_all(table, rows)
        if rows:
            self._note(table, tuple(rows), None)

    def delete(self, table: str, key: bytes) -> bool:
        self._remember(table, (key,))
        return self._transaction.delete(table, key)

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        self._note(table, keys, values)
        self._transaction.delete_all(table, keys, values)

    def _remember(self, table: str, keys: Sequence[bytes]) -> None:
        if self._before is not None:
            values = [self.get(table, keys[0])] if len(keys) == 1 else self.get_all(table, keys)
            self._note(table, keys, values)

    def _note(self, table: str, keys: Sequence[bytes], values: Sequence[Any] | None) -> None:
        if self._before is not None:
            self._before.append((table, pack((keys, values))))
