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

A step takes 4 to 11 ms on a 2 GHz Xeon, and a large compaction halves the peak rate while it lasts.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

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
    at_old = (max(state.compacted_revision, 0), 0)
    state.compaction_main, state.compaction_sub = min(at_old, (state.compaction_main, state.compaction_sub))
    state.compacted_revision = revision


def compaction_pending(state: State) -> bool:
    """Return True if `step_compaction` has work."""
    return state.compaction_main <= state.compacted_revision or bool(state.sweep_cursor)


def step_compaction(transaction: Transaction, state: State, limits: Limits) -> None:
    """Run the next step of the pending compaction, if there is one."""
    step_sweep(transaction, state, limits.compaction_step_links)
    if state.compaction_main <= state.compacted_revision:
        _remove_old_versions(transaction, state, limits)
    if not compaction_pending(state):
        reset_empty_trie(transaction, state)


def _remove_old_versions(transaction: Transaction, state: State, limits: Limits) -> None:
    start = revision_key_of(state.compaction_main, state.compaction_sub)
    advance_for_compaction(transaction, state, start, limits.compaction_step_rows + 1)
    written, end = _written(transaction, state, limits)
    at_compacted = revision_key_of(state.compacted_revision, 0)
    dropped: dict[bytes, Any] = {}
    size = _SizeLimit(limits.compaction_step_bytes)
    links: dict[bytes, bytes] = {}
    is_pruning = state.has_links and state.prunes_links
    for row, old_versions in _with_old_versions(transaction, written, at_compacted):
        if size.is_reached() or len(links) >= limits.compaction_step_links:
            end = row.revision_key
            break
        if row.predecessor in old_versions and row.predecessor not in dropped:
            dropped[row.predecessor] = old_versions[row.predecessor]
            size.add(old_versions[row.predecessor])
        if row.is_delete and row.revision_key in old_versions:
            dropped.setdefault(row.revision_key, old_versions[row.revision_key])
            if is_pruning:
                links.update(key_encoding.path_of(transaction, key_of(old_versions[row.revision_key])))
    _drop(transaction, masked(transaction, state), dropped)
    prune(transaction, state, links)
    state.compaction_main, state.compaction_sub = main_and_sub(end)


class _SizeLimit:
    """Detects when the keys and values of some versions reach a size limit.

    All replicas must stop at the same row, but parsing every version would take a fifth of a compaction. A
    row's length is an upper bound, so rows are parsed only when those lengths reach the limit.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._most_bytes = self._counted_bytes = 0
        self._not_counted: list[bytes] = []

    def add(self, version: bytes) -> None:
        self._most_bytes += len(version)
        self._not_counted.append(version)

    def is_reached(self) -> bool:
        if self._most_bytes >= self._limit_bytes:
            self._counted_bytes += sum(map(size_bytes, self._not_counted))
            self._not_counted.clear()
            self._most_bytes = self._counted_bytes
        return self._most_bytes >= self._limit_bytes


class _Written(NamedTuple):
    revision_key: bytes
    predecessor: bytes
    """The revision key of the key's previous version; NO_REVISION_KEY if there is none."""
    is_delete: bool


def _written(transaction: Transaction, state: State, limits: Limits) -> tuple[list[_Written], bytes]:
    """Return the rows that this step examines, and the revision key that follows them."""
    start = revision_key_of(state.compaction_main, state.compaction_sub)
    end = revision_key_of(state.compacted_revision + 1, 0)
    written: list[_Written] = []
    size = _SizeLimit(limits.compaction_step_bytes)
    for revision_key, version in transaction.scan(REVISIONS, start, end):
        if len(written) == limits.compaction_step_rows or size.is_reached():
            return written, revision_key
        written.append(_Written(revision_key, previous_of(version), change_of(version) == DELETED))
        size.add(version)
    return written, end


def _with_old_versions(
    transaction: Transaction, written: Sequence[_Written], below: bytes
) -> Iterator[tuple[_Written, Mapping[bytes, Any]]]:
    """Yield each row with the removable versions of its batch, by revision key. Earlier compactions have
    already removed some."""
    for first in range(0, len(written), _BATCH_ROWS):
        part = written[first : first + _BATCH_ROWS]
        revision_keys = [new.predecessor for new in part if NO_REVISION_KEY < new.predecessor < below]
        revision_keys += [new.revision_key for new in part if new.is_delete and new.revision_key < below]
        found = (
            zip(revision_keys, transaction.get_all(REVISIONS, revision_keys), strict=True)
            if revision_keys
            else ()
        )
        versions = {revision_key: version for revision_key, version in found if version is not None}
        for row in part:
            yield row, versions


def _drop(transaction: Transaction, reader: Reader, versions: Mapping[bytes, Any]) -> None:
    """Remove existing versions and their anchors. `reader` is used to find the physical keys."""
    if not versions:
        return
    transaction.delete_all(REVISIONS, list(versions), list(versions.values()))
    for revision_key, version in versions.items():
        if has_anchor(version):
            physical = key_encoding.find(reader, key_of(version))
            assert physical is not None, f"table {REVISIONS} has a key without a path at {revision_key.hex()}"
            there = transaction.delete(HISTORY, physical + revision_key)
            assert there, f"table {HISTORY} lacks {revision_key.hex()}"
