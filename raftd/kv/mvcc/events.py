"""Reads the history as watch events: those of each revision, complete and in order.

Any reader will do: a read transaction, or the write transaction in which an entry has just been applied.
Events are concatenated from slices of stored rows. `raftd.watch` routes them to watchers.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from raftd.kv.applied import Applied
from raftd.kv.mvcc.store import View
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_REVISION_KEY,
    REVISIONS,
    change_of,
    key_of,
    key_value_of,
    main_and_sub,
    previous_of,
    revision_key_of,
    varint,
)
from raftd.shared.etcd.key_ranges import KeyRange

ROWS_PER_LOOKUP: Final = 4
"""A scan reads about this many rows in the time of one lookup."""
LOOKUPS_MAX: Final = 1024
LOOKUPS_PER_RANGE: Final = 16
"""The limits on an attempt to find the events of some ranges by their keys. A long replay of a busy range
repeats that attempt for each batch, so the attempt must cost little compared with a batch."""

_DELETE: Final = b"\x08\x01"  # field 1: `Event.type`
_KEY_VALUE: Final = b"\x12"  # field 2, length-delimited: `Event.kv`
_PREVIOUS: Final = b"\x1a"  # field 3, length-delimited: `Event.prev_kv`


class Compacted(Exception):
    """The requested revision has been compacted. `revision` is the oldest one that remains."""

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self.revision = revision


class Change(NamedTuple):
    """One event of the history. `with_prev` is None if the previous value was not asked for."""

    revision: int
    key: bytes
    is_delete: bool
    event: bytes
    """A serialized mvccpb.Event. For a put it holds the whole version, for a delete only key and
    mod_revision."""
    with_prev: bytes | None
    is_run: bool = False
    """True if this stands for many events, each already encoded for a response (`raftd.watch.runs`)."""


class EventFilter(NamedTuple):
    """Selects the events of the keys in `ranges`; with `deletes`, only the deletes."""

    ranges: Sequence[KeyRange]
    deletes: bool


def read_changes(
    reader: Reader,
    first: int,
    last: int | None = None,
    *,
    wants_prev: bool = False,
    wanted: EventFilter | None = None,
) -> Iterator[Change]:
    """Yield the events from revision `first` to `last` (None: the newest), in order. Events outside `wanted`
    may be omitted. Raises Compacted at once if `first` is below the compacted revision."""
    state = State.load(reader)
    if first < state.compacted_revision:
        raise Compacted(state.compacted_revision)
    last = state.revision if last is None else min(last, state.revision)
    view = View(reader, state)
    start, end = revision_key_of(max(first, 0), 0), revision_key_of(max(last, 0) + 1, 0)
    rows = None if wanted is None else _find_by_key(view, wanted, start, end, last - first + 1)
    if rows is None:
        rows = view.reader.scan(REVISIONS, start, end)
    return _changes(rows, view if wants_prev else None)


def _find_by_key(
    view: View, wanted: EventFilter, start: bytes, end: bytes, revisions: int
) -> Iterable[tuple[bytes, bytes]] | None:
    """Find the wanted rows through their keys. Return None if a scan of all `revisions` is likely to be as
    fast."""
    keys = wanted.ranges[0]
    if len(wanted.ranges) == 1 and keys.end == keys.start + b"\0":
        return view.versions_of(keys.start, start, end)
    if len(wanted.ranges) == 1 and wanted.deletes:
        return view.deletes_of(keys, start, end)
    lookups_max = min(revisions // ROWS_PER_LOOKUP, LOOKUPS_MAX + LOOKUPS_PER_RANGE * len(wanted.ranges))
    return (
        view.versions_in(wanted.ranges, start, end, lookups_max)
        if len(wanted.ranges) <= lookups_max
        else None
    )


def changes_of(transaction: Reader, applied: Applied, *, wants_prev: bool) -> Iterator[Change] | None:
    """Yield the events of the entry that has just been applied in this transaction. Return None if there are
    too many; they are then read from the history later."""
    if applied.new_versions is None:
        return None
    rows = chain.from_iterable([versions.items() for versions in applied.new_versions])
    return _changes(rows, View(transaction, State.load(transaction)) if wants_prev else None)


def _changes(rows: Iterable[tuple[bytes, bytes]], view: View | None) -> Iterator[Change]:
    """Yield the events for rows of `revisions`, with previous values if `view` is given."""
    for revision_key, row in rows:
        revision, _ = main_and_sub(revision_key)
        is_delete = change_of(row) == DELETED
        key_value = key_value_of(row)
        event = b"%b%b%b%b" % (_DELETE if is_delete else b"", _KEY_VALUE, varint(len(key_value)), key_value)
        with_prev = None
        if view is not None:
            before = _before(view, revision, row)
            with_prev = event if before is None else event + _PREVIOUS + varint(len(before)) + before
        yield Change(revision, key_of(row), is_delete, event, with_prev)


def _before(view: View, revision: int, row: bytes) -> bytes | None:
    """Return the key's last version before this row's revision. Return None if the row created the key or
    that version is compacted; etcd's watches do not distinguish the two cases either."""
    if revision - 1 < view.compacted_revision:
        return None
    revision_key = view.version_before(previous_of(row), revision_key_of(revision, 0))
    return None if revision_key == NO_REVISION_KEY else view.versions([revision_key])[0]
