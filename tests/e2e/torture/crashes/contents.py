"""Entries that follow from index and term, and tables that follow from the applied index."""

from functools import cache
from random import Random

from raftd.core.messages import Entry
from raftd.store import WriteTransaction
from tests.support.kv.directories import entry

FIRST_INDEX = 2
TABLE = "keys"
KEYS = 40
SIZES = (10, 100, 700, 3000, 10_000)
"""From a part of a sector to several blocks."""
DELETION_CHANCE = 0.2


@cache
def entry_at(index: int, term: int) -> Entry:
    random = Random(f"{index} {term}")
    return entry(index, random.randbytes(random.choice(SIZES)), term)


@cache
def _changes(index: int) -> list[tuple[bytes, bytes | None]]:
    """Return a row of any size, and some that are small enough for the change buffer."""
    random = Random(index)
    return [
        (
            b"key%d" % random.randrange(KEYS),
            None if random.random() < DELETION_CHANCE else random.randbytes(size),
        )
        for size in (random.choice(SIZES), 1, 2, 3)
    ]


def apply(transaction: WriteTransaction, applied: Entry) -> None:
    for key, value in _changes(applied.index):
        if value is None:
            transaction.delete(TABLE, key)
        else:
            transaction.put(TABLE, key, value)


def rows_at(applied_index: int) -> dict[bytes, bytes]:
    rows = dict(row for index in range(FIRST_INDEX, applied_index + 1) for row in _changes(index))
    return {key: value for key, value in rows.items() if value is not None}
