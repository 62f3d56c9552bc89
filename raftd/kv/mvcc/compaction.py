"""Compaction: removes the versions that nobody can ask for any more, in steps of bounded size.

`begin_compaction` raises `State.compacted_revision`, and from then on reads and watches below it are refused.
The old versions go later, a bounded number per step, and every step is a command in the log: so the tables of
all replicas are equal at every index (hazards 31, 33), and no entry holds the writer thread for long. The
leader proposes the steps.

With C the compacted revision, a version below C goes if a later one of its key is ≤ C, or if it is a delete.
Versions at C itself all stay until the next compaction, so that a watch from C sees that revision complete. A
step walks `revisions` from the previous C on, in order, and drops the version that each row names as its
predecessor. So it costs as much as was written since the last compaction, however much is stored.

Invariant: before the place (`compaction_main`, `compaction_sub`) each key has at most one version below C,
and it is a put that is live at C. Nothing is left to do once the place lies beyond C.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftd.kv.limits import Limits
from raftd.kv.mvcc.lazy_delete import write_ahead
from raftd.kv.mvcc.masked_view import whole
from raftd.kv.mvcc.store import has_anchor
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader, Transaction
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_PLACE,
    REVISIONS,
    change_of,
    key_of,
    main_and_sub,
    place_of,
    previous_of,
    size_bytes,
)

_ROWS_TOGETHER: Final = 32
"""Old versions that are read together. With the largest possible values they take 48 MiB."""


def begin_compaction(state: State, revision: int) -> None:
    """Begin to compact at `revision`, which is above the compacted one and not in the future."""
    at_old = (max(state.compacted_revision, 0), 0)
    state.compaction_main, state.compaction_sub = min(at_old, (state.compaction_main, state.compaction_sub))
    state.compacted_revision = revision


def compaction_pending(state: State) -> bool:
    return state.compaction_main <= state.compacted_revision


def step_compaction(transaction: Transaction, state: State, limits: Limits) -> None:
    """Continue where the last step has stopped; does nothing if nothing is pending."""
    if not compaction_pending(state):
        return
    start = place_of(state.compaction_main, state.compaction_sub)
    write_ahead(transaction, state, start, limits.compaction_step_rows + 1)
    written, end = _written(transaction, state, limits)
    at_compacted = place_of(state.compacted_revision, 0)
    dropped: dict[bytes, Any] = {}
    size = _Size(limits.compaction_step_bytes)
    for row, old_versions in _with_old_versions(transaction, written, at_compacted):
        if size.is_reached():
            end = row.place
            break
        if row.predecessor in old_versions and row.predecessor not in dropped:
            dropped[row.predecessor] = old_versions[row.predecessor]
            size.add(old_versions[row.predecessor])
        if row.is_delete and row.place in old_versions:
            dropped.setdefault(row.place, old_versions[row.place])
    _drop(transaction, whole(transaction, state), dropped)
    state.compaction_main, state.compaction_sub = main_and_sub(end)


class _Size:
    """Tells when versions have so many bytes of keys and values. All replicas must come to the same, but to
    look into each version would be a fifth of a compaction: their rows are longer, and mostly short enough.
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
    place: bytes
    predecessor: bytes
    """The place of the key's version before this one; NO_PLACE if there was none."""
    is_delete: bool


def _written(transaction: Transaction, state: State, limits: Limits) -> tuple[list[_Written], bytes]:
    """Return the rows that this step looks at, and the place after them."""
    start = place_of(state.compaction_main, state.compaction_sub)
    end = place_of(state.compacted_revision + 1, 0)
    written: list[_Written] = []
    size = _Size(limits.compaction_step_bytes)
    for place, version in transaction.scan(REVISIONS, start, end):
        if len(written) == limits.compaction_step_rows or size.is_reached():
            return written, place
        written.append(_Written(place, previous_of(version), change_of(version) == DELETED))
        size.add(version)
    return written, end


def _with_old_versions(
    transaction: Transaction, written: Sequence[_Written], below: bytes
) -> Iterator[tuple[_Written, Mapping[bytes, Any]]]:
    """Yield each row with the versions that may go because of it and of its neighbours, by place. Earlier
    compactions have removed some."""
    for first in range(0, len(written), _ROWS_TOGETHER):
        part = written[first : first + _ROWS_TOGETHER]
        places = [it.predecessor for it in part if NO_PLACE < it.predecessor < below]
        places += [it.place for it in part if it.is_delete and it.place < below]
        found = zip(places, transaction.get_all(REVISIONS, places), strict=True) if places else ()
        versions = {place: version for place, version in found if version is not None}
        for row in part:
            yield row, versions


def _drop(transaction: Transaction, reader: Reader, versions: Mapping[bytes, Any]) -> None:
    """Remove versions, which are there. `reader` finds the paths of their keys."""
    if not versions:
        return
    transaction.delete_all(REVISIONS, list(versions), list(versions.values()))
    for place, version in versions.items():
        if has_anchor(version):
            physical = key_encoding.find(reader, key_of(version))
            assert physical is not None, f"table {REVISIONS} has a key without a path at {place.hex()}"
            there = transaction.delete(HISTORY, physical + place)
            assert there, f"table {HISTORY} lacks {place.hex()}"
