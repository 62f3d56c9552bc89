"""Deletions of very many keys: their effect comes at once, the work in steps.

Such a deletion has its revision and its result as soon as it is applied. `State.deletions` then says which
rows of table `keys` are still to go, and each node removes them at its own pace, between later entries and
independently of the others. Until then `raftd.kv.mvcc.masked_view` shows the tables as they will be, so that
nobody can tell the difference. Keys with a path in the key trie are not deleted this way.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import islice, starmap
from operator import add
from typing import Any

from raftd.kv.mvcc.range_tombstone import Tombstone, is_range, unfinished
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS
from raftd.kv.schema.lease_rows import attach, detach_all
from raftd.kv.schema.metadata import FIELDS_OF_RANGE, State
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, Transaction, next_rows
from raftd.kv.schema.version_rows import REVISIONS, Live, delete_rows, place_of, places_in


def delete_live(
    transaction: Transaction,
    physicals: Sequence[bytes],
    lives: Sequence[Live],
    keys: Sequence[bytes],
    changes: Sequence[tuple[int, int]],
) -> dict[bytes, bytes]:
    """Delete live keys, given with their rows in table `keys`, each at a main revision and a sub-revision.
    Return the new rows of `revisions`, which are to be inserted."""
    places = list(starmap(place_of, changes))
    transaction.insert_all(HISTORY, dict.fromkeys(map(add, physicals, places), ()))
    transaction.delete_all(KEYS, physicals, lives)
    detach_all(transaction, [live[-1] for live in lives], physicals)
    rows = delete_rows(places_in(lives), keys, [revision for revision, _ in changes])
    return dict(zip(places, rows, strict=True))


def carry_on(transaction: Transaction, state: State, most: int) -> None:
    """Remove the next rows of the oldest deletion that is under way, `most` or a few more, and put those in
    their place that were written there meanwhile."""
    oldest, *others = state.deletions
    deletion = unfinished(oldest)
    start, end, area = deletion.start, deletion.end, deletion.area
    physicals, lives = next_rows(deletion.columns_to_go(transaction, start, end), most)
    written, values = next_rows(transaction.scan_columns(KEYS, area + start, area + end), most)
    if len(physicals) >= most:
        end = physicals[-1] + b"\0"
    if len(written) >= most:
        end = min(end, written[-1].removeprefix(area) + b"\0")
    count = bisect_left(physicals, end)
    physicals, lives = physicals[:count], lives[:count]
    if physicals:
        keys, revision = key_encoding.short_keys(physicals), deletion.revision
        changes = [(revision, sub) for sub in range(deletion.sub, deletion.sub + len(physicals))]
        transaction.insert_all(REVISIONS, delete_live(transaction, physicals, lives, keys, changes))
    count = bisect_left(written, area + end)
    _put_in_place(transaction, deletion, written[:count], values[:count])
    left = [deletion.rest(end, len(physicals)).row()] if is_range(end, deletion.end) else []
    state.deletions = (*left, *others)


def _put_in_place(
    transaction: Transaction, deletion: Tombstone, written: Sequence[bytes], values: Sequence[Any]
) -> None:
    """Move rows of `keys`, with their rows in `lease_keys`, out of a deletion's area."""
    if not written:
        return
    transaction.delete_all(KEYS, written, values)
    physicals = [row.removeprefix(deletion.area) for row in written]
    transaction.insert_all(KEYS, dict(zip(physicals, values, strict=True)))
    lease_ids = [0 if isinstance(value, bytes) else value[-1] for value in values]  # links have none
    detach_all(transaction, lease_ids, written)
    for lease_id, physical in zip(lease_ids, physicals, strict=True):
        if lease_id:
            attach(transaction, lease_id, physical)


def finish_oldest(transaction: Transaction, state: State) -> None:
    """Carry out all that is left of the oldest deletion."""
    revision = unfinished(state.deletions[0]).revision
    while state.deletions and unfinished(state.deletions[0]).revision == revision:
        carry_on(transaction, state, ROWS_IN_COLUMNS)


def finish_lease(transaction: Transaction, state: State, lease_id: int) -> None:
    """Carry out all that is left of the deletion of a lease's keys, if it is under way."""
    while any(it[FIELDS_OF_RANGE:] == (lease_id,) for it in state.deletions):
        finish_oldest(transaction, state)


def write_ahead(transaction: Transaction, state: State, start: bytes, count: int) -> None:
    """Carry deletions on until so many rows of `revisions` from `start` on are written, or all up to the
    compacted revision. So a compaction finds the same rows on each node."""
    while state.deletions and (oldest := unfinished(state.deletions[0])).revision <= state.compacted_revision:
        there = transaction.scan(REVISIONS, start, place_of(oldest.revision, oldest.sub))
        if sum(1 for _ in islice(there, count)) == count:
            return
        carry_on(transaction, state, count)
