"""The ordered-map transaction that the state machine reads and writes.

`raftd.kv` knows nothing of LMDB, files or threads; it sees tables of bytes to plain values, ordered by the
bytes of the key. `raftd.store` supplies the real thing, the tests a dict-backed one that passes the same
tests (`tests/support/memory_transaction.py`). Keys are 1 to `MAX_KEY_BYTES` bytes long. A plain value is an
int, a string, bytes, or a tuple of such: what msgpack gives back as it was. So a row that is written often is
encoded only when it goes to disk.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final, Protocol, runtime_checkable

MAX_KEY_BYTES = 511
"""LMDB's limit for a key. A longer key or an empty one is a programmer's mistake (an assertion)."""

ROWS_IN_COLUMNS: Final = 256
COUNTED: Final = frozenset({"keys"})
"""Tables of which `Reader.count_between` does not look at each row."""


class Reader(Protocol):
    """A consistent view of the tables. It must not be held for long: it pins pages (hazard 66)."""

    def get(self, table: str, key: bytes) -> Any:
        """Return the value of `key`, or None if the table has no such key."""

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        """Return the values of `keys`, in this order."""

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        """Return the number of rows that `scan` would yield."""

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield every (key, value) with start ≤ key < end, in the order of the keys or from the last to the
        first.

        `end` None means the end of the table, an empty `start` its beginning. The caller may stop early.
        While it iterates it may delete rows that it has got, and write nothing else to this table.
        """

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Yield what `scan` yields, many rows at a time: their keys, and their values."""


@runtime_checkable
class BlockReader(Reader, Protocol):
    """A `Reader` of a state that does not change."""

    def block_starts(self, table: str, start: bytes, end: bytes | None) -> Sequence[bytes]:
        """Return keys with start < key < end of a table in COUNTED, in order. Between two of them there are
        as many rows as between two others, to within a factor of two or so."""


def in_columns(rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Yield rows as `Reader.scan_columns` does."""
    while part := list(islice(rows, ROWS_IN_COLUMNS)):
        keys, values = zip(*part, strict=True)
        yield keys, values


def next_rows(
    columns: Iterator[tuple[Sequence[bytes], Sequence[Any]]], most: int
) -> tuple[list[bytes], list[Any]]:
    """Take rows from what `Reader.scan_columns` yields: `most` or a few more, fewer at the end."""
    keys: list[bytes] = []
    values: list[Any] = []
    while len(keys) < most and (some := next(columns, None)):
        more_keys, more_values = some
        keys += more_keys
        values += more_values
    return keys, values


class Transaction(Reader, Protocol):
    """A `Reader` that sees its own writes. They become durable together or not at all."""

    def put(self, table: str, key: bytes, value: Any) -> None:
        """Insert or replace a row."""

    def insert(self, table: str, key: bytes, value: Any) -> None:
        """Insert a row that is known not to be there, which saves looking for it."""

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        """Insert or replace rows."""

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        """Insert rows that are known not to be there."""

    def delete(self, table: str, key: bytes) -> bool:
        """Remove a row. Return False if there was no such key."""

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        """Remove rows that are known to be there, with these values."""
