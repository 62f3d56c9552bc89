"""The storage interface of the state machine: transactions over ordered tables.

`raftd.kv` knows nothing of LMDB, files or threads. It sees tables that map bytes to plain values, ordered by
key. `raftd.store` implements them; `tests/support/kv/memory_transaction.py` is a fake that passes the same
tests. Keys are 1 to `MAX_KEY_BYTES` bytes long. A plain value is an int, a string, bytes or a tuple of those,
which msgpack round-trips unchanged. So a row that is written often is encoded only when it is flushed.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final, Protocol, runtime_checkable

MAX_KEY_BYTES = 511
"""LMDB's limit. Passing a longer key or an empty one is a bug, and fails an assertion."""

ROWS_IN_COLUMNS: Final = 256
COUNTED: Final = frozenset({"keys"})
"""Tables for which `Reader.count_between` does not have to visit each row."""
DELETED_IN_BULK: Final = frozenset({"revisions"})
"""Tables that lose most of their rows to compactions, and whose ranges are seldom counted."""


class Reader(Protocol):
    """A consistent snapshot of the tables. Do not hold it for long: it keeps LMDB from reusing pages."""

    def get(self, table: str, key: bytes) -> Any:
        """Return the value of `key`, or None if the table has no such key."""

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        """Return the values of `keys`, in this order."""

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        """Return the number of rows that `scan` would yield."""

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield every (key, value) with start ≤ key < end, in ascending or descending key order.

        An `end` of None and an empty `start` are unbounded. The caller may stop early. While iterating it may
        delete rows that it has received, but must not write to the table otherwise.
        """

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Like `scan`, in batches: a sequence of keys and a sequence of their values."""


@runtime_checkable
class BlockReader(Reader, Protocol):
    """A `Reader` of an immutable snapshot, which can also split a range evenly."""

    def block_starts(self, table: str, start: bytes, end: bytes | None) -> Sequence[bytes]:
        """Return sorted keys with start < key < end of a table in COUNTED. The numbers of rows between
        neighbouring keys are equal to within a factor of about two."""


def in_columns(rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Batch rows as `Reader.scan_columns` does."""
    while part := list(islice(rows, ROWS_IN_COLUMNS)):
        keys, values = zip(*part, strict=True)
        yield keys, values


def next_rows(
    columns: Iterator[tuple[Sequence[bytes], Sequence[Any]]], most: int
) -> tuple[list[bytes], list[Any]]:
    """Take batches from `Reader.scan_columns` until there are at least `most` rows or the scan ends."""
    keys: list[bytes] = []
    values: list[Any] = []
    while len(keys) < most and (batch := next(columns, None)):
        more_keys, more_values = batch
        keys += more_keys
        values += more_values
    return keys, values


class Transaction(Reader, Protocol):
    """A `Reader` that can write, and sees its own writes. They become durable atomically."""

    def put(self, table: str, key: bytes, value: Any) -> None:
        """Insert or replace a row."""

    def insert(self, table: str, key: bytes, value: Any) -> None:
        """Insert a row that is known not to exist, which saves a lookup."""

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        """Insert or replace rows."""

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        """Insert rows that are known not to exist."""

    def delete(self, table: str, key: bytes) -> bool:
        """Remove a row. Return False if there was no such key."""

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        """Remove rows that are known to exist and to have these values."""
