"""The history as watches see it: the events of every main revision, complete and in order.

`raftd.watch` decides who sees which event. This module needs nothing but a reader: a read transaction, or the
write transaction in which an entry has just been applied. Events are put together from parts of stored rows.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from raftd.kv.mvcc.store import View
from raftd.kv.schema.log_entry import Applied
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_PLACE,
    REVISIONS,
    change_of,
    key_of,
    key_value_of,
    main_and_sub,
    place_of,
    previous_of,
    varint,
)
from raftd.shared.etcd.key_ranges import KeyRange

_DELETE: Final = b"\x08\x01"  # field 1: `Event.type`
_KEY_VALUE: Final = b"\x12"  # field 2, length-delimited: `Event.kv`
_PREVIOUS: Final = b"\x1a"  # field 3, length-delimited: `Event.prev_kv`


class Compacted(Exception):
    """The revision asked for is gone. `revision` is the first one that is still there."""

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self.revision = revision


class Change(NamedTuple):
    """One event of the history. `with_prev` is None if the previous value was not asked for."""

    revision: int
    key: bytes
    is_delete: bool
    event: bytes
    """A serialized mvccpb.Event: that of a put has the whole version, that of a delete key and mod_revision
    only."""
    with_prev: bytes | None


class Wanted(NamedTuple):
    """The changes of keys with start ≤ key < end, `end` None for no end; with `deletes` only deletes."""

    start: bytes
    end: bytes | None
    deletes: bool


def read_changes(
    reader: Reader,
    first: int,
    last: int | None = None,
    *,
    wants_prev: bool = False,
    wanted: Wanted | None = None,
) -> Iterator[Change]:
    """Yield the changes from revision `first` to `last` (None: the newest), in order. Changes that are not
    `wanted` may be left out. Raises Compacted at once if `first` lies below the compacted revision."""
    state = State.load(reader)
    if first < state.compacted_revision:
        raise Compacted(state.compacted_revision)
    last = state.revision if last is None else min(last, state.revision)
    view = View(reader, state)
    start, end = place_of(max(first, 0), 0), place_of(max(last, 0) + 1, 0)
    rows: Iterable[tuple[bytes, bytes]] | None = None
    if wanted is not None and wanted.end == wanted.start + b"\0":
        rows = view.versions_of(wanted.start, start, end)
    elif wanted is not None and wanted.deletes:
        rows = view.deletes_of(KeyRange(wanted.start, wanted.end), start, end)
    if rows is None:
        rows = view.reader.scan(REVISIONS, start, end)
    return _changes(rows, view if wants_prev else None)


def changes_of(transaction: Reader, applied: Applied, *, wants_prev: bool) -> Iterator[Change] | None:
    """Yield the changes of the entry that has just been applied in this transaction. None: there are so many
    that they are to be read later."""
    if applied.new_versions is None:
        return None
    rows = chain.from_iterable([versions.items() for versions in applied.new_versions])
    return _changes(rows, View(transaction, State.load(transaction)) if wants_prev else None)


def _changes(rows: Iterable[tuple[bytes, bytes]], view: View | None) -> Iterator[Change]:
    """With a view, look up the previous values in it."""
    for place, row in rows:
        revision, _ = main_and_sub(place)
        is_delete = change_of(row) == DELETED
        key_value = key_value_of(row)
        event = b"%b%b%b%b" % (_DELETE if is_delete else b"", _KEY_VALUE, varint(len(key_value)), key_value)
        with_prev = None
        if view is not None:
            before = _before(view, revision, row)
            with_prev = event if before is None else event + _PREVIOUS + varint(len(before)) + before
        yield Change(revision, key_of(row), is_delete, event, with_prev)


def _before(view: View, revision: int, row: bytes) -> bytes | None:
    """Return the key's version just before the revision of the change in this row. None if the change has
    created the key, or the version is compacted; etcd's watches do not tell the two cases apart either."""
    if revision - 1 < view.compacted_revision:
        return None
    place = view.version_before(previous_of(row), place_of(revision, 0))
    return None if place == NO_PLACE else view.versions([place])[0]
