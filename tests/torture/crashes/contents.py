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
def _change(index: int) -> tuple[bytes, bytes | None]:
    random = Random(index)
    key = b"key%d" % random.randrange(KEYS)
    return key, None if random.random() < DELETION_CHANCE else random.randbytes(random.choice(SIZES))


def apply(transaction: WriteTransaction, applied: Entry) -> None:
    key, value = _change(applied.index)
    if value is None:
        transaction.delete(TABLE, key)
    else:
        transaction.put(TABLE, key, value)


def rows_at(applied_index: int) -> dict[bytes, bytes]:
    rows = dict(map(_change, range(FIRST_INDEX, applied_index + 1)))
    return {key: value for key, value in rows.items() if value is not None}
