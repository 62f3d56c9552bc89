"""A dict-backed `raftd.kv.schema.tables.Transaction`; the tests in tests/unit/store hold it to the real
one."""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from typing import Any

from raftd.kv.schema.tables import MAX_KEY_BYTES, in_columns


class MemoryTransaction:
    """Tables in dictionaries with a sorted list of keys each. There is no rollback: throw it away instead."""

    def __init__(self, tables: Sequence[str]) -> None:
        self._values: dict[str, dict[bytes, Any]] = {table: {} for table in tables}
        self._keys: dict[str, list[bytes]] = {table: [] for table in tables}

    def get(self, table: str, key: bytes) -> Any:
        assert 0 < len(key) <= MAX_KEY_BYTES, len(key)
        return self._values[table].get(key)

    def put(self, table: str, key: bytes, value: Any) -> None:
        assert 0 < len(key) <= MAX_KEY_BYTES, len(key)
        values = self._values[table]
        if key not in values:
            insort(self._keys[table], key)
        values[key] = value

    def insert(self, table: str, key: bytes, value: Any) -> None:
        assert key not in self._values[table], f"table {table} has {key.hex()}"
        self.put(table, key, value)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        return [self.get(table, key) for key in keys]

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        for key, value in rows.items():
            self.put(table, key, value)

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        for key, value in rows.items():
            self.insert(table, key, value)

    def delete(self, table: str, key: bytes) -> bool:
        assert 0 < len(key) <= MAX_KEY_BYTES, len(key)
        if self._values[table].pop(key, None) is None:
            return False
        keys = self._keys[table]
        del keys[bisect_left(keys, key)]
        return True

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        assert self.get_all(table, keys) == list(values)
        for key in keys:
            there = self.delete(table, key)
            assert there, f"table {table} lacks {key.hex()}"

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        return sum(1 for _ in self.scan(table, start, end))

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        keys, values = self._keys[table], self._values[table]

        def position(bound: bytes | None) -> int:
            return len(keys) if bound is None else bisect_left(keys, bound)

        selected = keys[position(start) : position(end)]
        for left, key in zip(
            range(len(selected), 0, -1), reversed(selected) if reverse else selected, strict=True
        ):
            there = position(key) + 1 - position(start) if reverse else position(end) - position(key)
            assert there == left, f"table {table} was written to ahead of a scan"
            yield key, values[key]

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        return in_columns(self.scan(table, start, end))

    def block_starts(self, table: str, start: bytes, end: bytes | None) -> Sequence[bytes]:
        return [key for key, _ in self.scan(table, start + b"\0", end)]

    def snapshot(self) -> dict[str, dict[bytes, Any]]:
        """A copy of all tables, for comparing replicas."""
        return {table: dict(values) for table, values in self._values.items()}
