"""Lazy deletion: a delete of very many keys takes effect at once, and its rows are removed in the background.

Like RocksDB's DeleteRange, the command writes a *range tombstone* instead of one tombstone per key. It gets
its revision and its reply immediately. Each node then removes the rows in steps, at its own pace:

    table keys     a | b c d | e f g h i | j        staging prefix + f
                     | gone  | pending   |          (f was put again after the delete)
                             ^ start     ^ end

A step writes the per-key tombstones that an eager delete would have written, and advances `start`. A put
into the pending part is stored under a *staging prefix*, and moved into position when a step reaches it.

Invariants:
- Through `raftd.kv.mvcc.masked_view` the tables always look as if the delete had been eager. So replicas
  that are at different steps give the same replies and hashes.
- `State.deletions` lists the unfinished tombstones, oldest first, and they finish in that order.
- Ranges with long keys, which have a path in the key trie, are deleted eagerly.

While a lazy deletion is unfinished, other operations are slower. If a compaction overtakes the deletion, the
watches on its keys end.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import islice, starmap
from operator import add
from typing import Any

from raftd.kv.mvcc.range_tombstone import Tombstone, is_range, tombstone_of
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS
from raftd.kv.schema.lease_rows import attach, detach_all
from raftd.kv.schema.metadata import FIELDS_OF_RANGE, State
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, Transaction, next_rows
from raftd.kv.schema.version_rows import REVISIONS, KeyRow, delete_rows, live_revision_keys, revision_key_of


def delete_live(
    transaction: Transaction,
    encoded_keys: Sequence[bytes],
    key_rows: Sequence[KeyRow],
    keys: Sequence[bytes],
    changes: Sequence[tuple[int, int]],
) -> dict[bytes, bytes]:
    """Delete live keys. `key_rows` are their rows in table `keys`, and `changes` the revision and
    sub-revision of each deletion. Return the tombstone rows for the caller to insert into `revisions`."""
    revision_keys = list(starmap(revision_key_of, changes))
    transaction.insert_all(HISTORY, dict.fromkeys(map(add, encoded_keys, revision_keys, strict=True), ()))
    transaction.delete_all(KEYS, encoded_keys, key_rows)
    detach_all(transaction, [live[-1] for live in key_rows], encoded_keys)
    rows = delete_rows(live_revision_keys(key_rows), keys, [revision for revision, _ in changes])
    return dict(zip(revision_keys, rows, strict=True))


def run_deletion_step(transaction: Transaction, state: State, rows_max: int) -> None:
    """Remove about `rows_max` rows of the oldest unfinished deletion, and unstage the puts in that part of
    its range."""
    oldest, *newer = state.deletions
    deletion = tombstone_of(oldest)
    start, end, staging_prefix = deletion.start, deletion.end, deletion.staging_prefix
    encoded_keys, key_rows = next_rows(deletion.pending_columns(transaction, start, end), rows_max)
    staged_keys, values = next_rows(
        transaction.scan_columns(KEYS, staging_prefix + start, staging_prefix + end), rows_max
    )
    if len(encoded_keys) >= rows_max:
        end = encoded_keys[-1] + b"\0"
    if len(staged_keys) >= rows_max:
        end = min(end, staged_keys[-1].removeprefix(staging_prefix) + b"\0")
    count = bisect_left(encoded_keys, end)
    encoded_keys, key_rows = encoded_keys[:count], key_rows[:count]
    if encoded_keys:
        keys, revision = key_encoding.short_keys(encoded_keys), deletion.revision
        changes = [(revision, sub) for sub in range(deletion.sub, deletion.sub + len(encoded_keys))]
        transaction.insert_all(REVISIONS, delete_live(transaction, encoded_keys, key_rows, keys, changes))
    count = bisect_left(staged_keys, staging_prefix + end)
    _unstage(transaction, deletion, staged_keys[:count], values[:count])
    unfinished = [deletion.rest(end, len(encoded_keys)).row()] if is_range(end, deletion.end) else []
    state.deletions = (*unfinished, *newer)


def _unstage(
    transaction: Transaction, deletion: Tombstone, staged_keys: Sequence[bytes], values: Sequence[Any]
) -> None:
    """Move staged rows of `keys`, with their rows in `lease_keys`, to their final keys."""
    if not staged_keys:
        return
    transaction.delete_all(KEYS, staged_keys, values)
    encoded_keys = [row.removeprefix(deletion.staging_prefix) for row in staged_keys]
    transaction.insert_all(KEYS, dict(zip(encoded_keys, values, strict=True)))
    lease_ids = [0 if isinstance(value, bytes) else value[-1] for value in values]  # trie links have no lease
    detach_all(transaction, lease_ids, staged_keys)
    for lease_id, encoded_key in zip(lease_ids, encoded_keys, strict=True):
        if lease_id:
            attach(transaction, lease_id, encoded_key)


def finish_oldest(transaction: Transaction, state: State) -> None:
    """Run the oldest deletion to its end."""
    revision = tombstone_of(state.deletions[0]).revision
    while state.deletions and tombstone_of(state.deletions[0]).revision == revision:
        run_deletion_step(transaction, state, ROWS_IN_COLUMNS)


def finish_lease(transaction: Transaction, state: State, lease_id: int) -> None:
    """Run the deletion of a lease's keys to its end, if there is one."""
    while any(fields[FIELDS_OF_RANGE:] == (lease_id,) for fields in state.deletions):
        finish_oldest(transaction, state)


def advance_for_compaction(transaction: Transaction, state: State, start: bytes, count: int) -> None:
    """Advance deletions until `count` rows of `revisions` from `start` on exist, or all rows up to the
    compacted revision. This makes a compaction step see the same rows on every node."""
    while (
        state.deletions and (oldest := tombstone_of(state.deletions[0])).revision <= state.compacted_revision
    ):
        existing = transaction.scan(REVISIONS, start, revision_key_of(oldest.revision, oldest.sub))
        if sum(1 for _ in islice(existing, count)) == count:
            return
        run_deletion_step(transaction, state, count)
