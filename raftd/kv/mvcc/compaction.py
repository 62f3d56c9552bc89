"""Compaction: removes versions that can no longer be read, in steps of bounded size.

`begin_compaction` raises `State.compacted_revision`, and from then on reads and watches below it are refused.
The old versions are removed later. Each step is a command that the leader proposes, so the tables of all
replicas are equal at every index, and no entry holds up the next ones for long.

Let C be the compacted revision. A version below C is removed if it is a tombstone, or if its key has a later
version ≤ C. Versions at C stay until the next compaction, so that a watch from C sees that whole revision. A
step scans `revisions` from the previous C on, and removes each row's predecessor. So the cost depends on what
was written since the last compaction, not on the size of the store.

Invariant: before the cursor (`compaction_main`, `compaction_sub`), each key has at most one version below C,
a put that is live at C. The compaction is finished once the cursor is beyond C.

The steps also prune the key trie (`raftd.kv.mvcc.pruning`).

What a step removes is part of the replicated state's definition, so it must be the same in every release.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftd.kv.limits import Limits
from raftd.kv.mvcc.lazy_delete import advance_for_compaction
from raftd.kv.mvcc.masked_view import masked
from raftd.kv.mvcc.pruning import prune, reset_empty_trie, step_sweep
from raftd.kv.mvcc.store import has_anchor
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader, Transaction
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_REVISION_KEY,
    REVISIONS,
    change_of,
    key_of,
    main_and_sub,
    previous_of,
    revision_key_of,
    size_bytes,
)

_BATCH_ROWS: Final = 32
"""Old versions that are read in one call. With the largest possible values they take 48 MiB."""


def begin_compaction(state: State, revision: int) -> None:
    """Begin to compact at `revision`, which is above the compacted one and not in the future."""
    previous_compaction = (max(state.compacted_revision, 0), 0)
    # Start at the previous compacted revision, whose versions were kept, or earlier if the previous
    # compaction is unfinished.
    state.compaction_main, state.compaction_sub = min(
        previous_compaction, (state.compaction_main, state.compaction_sub)
    )
    state.compacted_revision = revision


def compaction_pending(state: State) -> bool:
    """Return True if `step_compaction` has work."""
    return state.compaction_main <= state.compacted_revision or bool(state.sweep_cursor)


def step_compaction(transaction: Transaction, state: State, limits: Limits) -> int:
    """Run the next step of the pending compaction, if there is one. Return the bytes of the versions' rows
    that it has removed."""
    step_sweep(transaction, state, limits.compaction_step_links)
    has_versions = state.compaction_main <= state.compacted_revision
    removed_bytes = _remove_old_versions(transaction, state, limits) if has_versions else 0
    if not compaction_pending(state):
        reset_empty_trie(transaction, state)
    return removed_bytes


def _remove_old_versions(transaction: Transaction, state: State, limits: Limits) -> int:
    start = revision_key_of(state.compaction_main, state.compaction_sub)
    advance_for_compaction(transaction, state, start, limits.compaction_step_rows + 1)
    revision_keys, rows, end = _rows_to_examine(transaction, state, limits)
    at_compacted = revision_key_of(state.compacted_revision, 0)
    old_versions: dict[bytes, Any] = {}
    dropped: dict[bytes, Any] = {}
    size = _SizeLimit(limits.compaction_step_bytes)
    links: dict[bytes, bytes] = {}
    is_pruning = state.has_links and state.prunes_links
    predecessors: list[bytes] = list(map(previous_of, rows))
    for number, predecessor in enumerate(predecessors):
        revision_key, row = revision_keys[number], rows[number]
        if size.is_reached or len(links) >= limits.compaction_step_links:
            end = revision_key
            break
        if number % _BATCH_ROWS == 0:
            old_versions = _removable(transaction, predecessors[number : number + _BATCH_ROWS], at_compacted)
        # An earlier compaction may have removed the predecessor already.
        if (version := old_versions.get(predecessor)) is not None and predecessor not in dropped:
            dropped[predecessor] = version
            size.add(version)
        if change_of(row) == DELETED and revision_key < at_compacted:
            dropped[revision_key] = row
            if is_pruning:
                links.update(key_encoding.path_of(transaction, key_of(row)))
    _drop(transaction, masked(transaction, state), dropped)
    prune(transaction, state, links)
    state.compaction_main, state.compaction_sub = main_and_sub(end)
    return sum(map(len, dropped.values()))


class _SizeLimit:
    """Detects when the keys and values of some versions reach a size limit.

    All replicas must stop at the same row, but parsing every version would take a fifth of a compaction. A
    row's length is an upper bound, so rows are parsed only when those lengths reach the limit.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._upper_bound_bytes = self._counted_bytes = 0
        self._not_counted: list[bytes] = []
        self.is_reached = limit_bytes <= 0

    def add(self, version: bytes) -> None:
        self._upper_bound_bytes += len(version)
        self._not_counted.append(version)
        if self._upper_bound_bytes >= self._limit_bytes:
            self._counted_bytes += sum(map(size_bytes, self._not_counted))
            self._not_counted.clear()
            self._upper_bound_bytes = self._counted_bytes
            self.is_reached = self._upper_bound_bytes >= self._limit_bytes


def _rows_to_examine(
    transaction: Transaction, state: State, limits: Limits
) -> tuple[list[bytes], list[bytes], bytes]:
    """Return the revision keys and the rows that this step examines, and the revision key that follows
    them."""
    start = revision_key_of(state.compaction_main, state.compaction_sub)
    end = revision_key_of(state.compacted_revision + 1, 0)
    # A scan first sorts the unflushed rows of its whole range, so try a short range first. Each revision has
    # a row, so the short range suffices unless a restore has skipped revisions.
    near = min(revision_key_of(state.compaction_main + limits.compaction_step_rows + 1, 0), end)
    revision_keys: list[bytes] = []
    rows: list[bytes] = []
    for bounds in ((start, near), (near, end)):
        for more_keys, more_rows in transaction.scan_columns(REVISIONS, *bounds):
            revision_keys += more_keys
            rows += more_rows
            count = _rows_within(rows[: limits.compaction_step_rows], limits.compaction_step_bytes)
            if count < len(rows):
                return revision_keys[:count], rows[:count], revision_keys[count]
    return revision_keys, rows, end


def _rows_within(rows: list[bytes], limit_bytes: int) -> int:
    """Return how many of the rows it takes to reach a size limit; all of them if they do not reach it."""
    if sum(map(len, rows)) >= limit_bytes:
        size = _SizeLimit(limit_bytes)
        for count, row in enumerate(rows):
            if size.is_reached:
                return count
            size.add(row)
    return len(rows)


def _removable(reader: Reader, revision_keys: list[bytes], below: bytes) -> dict[bytes, Any]:
    """Return the version of each revision key that is less than `below`, with None for a missing version."""
    wanted = [revision_key for revision_key in revision_keys if NO_REVISION_KEY < revision_key < below]
    return dict(zip(wanted, reader.get_all(REVISIONS, wanted), strict=True)) if wanted else {}


def _drop(transaction: Transaction, reader: Reader, versions: Mapping[bytes, Any]) -> None:
    """Remove existing versions and their *anchors*, the rows in table `history` that index some versions by
    key. `reader` is used to find the encoded keys."""
    if not versions:
        return
    transaction.delete_all(REVISIONS, list(versions), list(versions.values()))
    anchors: list[bytes] = []
    for revision_key, version in versions.items():
        if has_anchor(version):
            encoded_key = key_encoding.find(reader, key_of(version))
            assert encoded_key is not None, (
                f"table {REVISIONS} has a key without a path at {revision_key.hex()}"
            )
            anchors.append(encoded_key + revision_key)
    # Delete the anchors without reading them: the invariants of `raftd.kv.mvcc.store` guarantee that they
    # exist, and each read might cost a page.
    transaction.delete_all(HISTORY, anchors, [()] * len(anchors))
