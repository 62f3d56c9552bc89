"""Sums over the state, by which two replicas, or a replica and an etcd, are compared.

`hash_kv` is etcd's HashKV: CRC-32C over the content of its bucket `key` up to a revision. It is the same here
and there for the same history, and the same before, during and after the removal of compacted versions.
`hash_tables` is a sum over every row, for comparing our own nodes at one log index. Both read the whole
history, so they belong on a worker thread, never on the writer's.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

import google_crc32c

from raftd.kv.mvcc.masked_view import whole
from raftd.kv.mvcc.store import View
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import (
    DELETED,
    REVISIONS,
    change_of,
    deleted_key_value,
    key_value_of,
    place_of,
    previous_of,
)
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.errors import COMPACTED, FUTURE_REVISION, Status

_BUCKET: Final = b"key"
_main: Final[Callable[[bytes], bytes]] = itemgetter(slice(0, 8))
_sub: Final[Callable[[bytes], bytes]] = itemgetter(slice(8, 16))
_COLUMNS_PER_STEP: Final = 16
"""Columns, of at most 256 rows each, that one step reads: some 4 ms."""
_CHUNK_BYTES: Final = 65_536
"""Bytes of one call that computes the sum; a single larger record is allowed."""


class KeyValueHash(NamedTuple):
    hash: int
    hash_revision: int
    """The history was summed up to this revision."""
    revision: int
    """The current one."""
    compacted_revision: int


def hash_kv(reader: Reader, revision: int) -> KeyValueHash:
    """Compute HashKV up to `revision`; 0 is the current one. Raises Status: compacted, future revision."""
    history = HistoryHash(revision)
    reader = whole(reader, State.load(reader))
    while (found := history.step(reader)) is None:
        pass
    return found


class HistoryHash:
    """HashKV in steps. Each may read from a new transaction, so that none has to be held for long."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._state: State | None = None
        """What the first step has found."""
        self._checksum = _Checksum()
        self._replaced: set[bytes] = set()
        """Places up to the compacted revision whose keys have changed again. Complete once `_next_change` is
        None."""
        self._next_change: bytes | None = None
        self._end_of_changes = b""
        self._next = b""

    def step(self, reader: Reader) -> KeyValueHash | None:
        """Read some thousand rows. Return the sum after the last step. Raises Status: compacted (since the
        first step, too), future revision."""
        state = State.load(reader)
        reader = whole(reader, state)
        if self._state is None:
            self._begin(reader, state)
        elif state.compacted_revision != self._state.compacted_revision:
            raise Status(*COMPACTED)
        if self._next_change is not None:
            self._follow_changes(reader, self._next_change)
            return None
        if self._revision > 0 and not self._add_versions(reader):
            return None
        return KeyValueHash(self._checksum.value(), self._revision, state.revision, state.compacted_revision)

    def _begin(self, reader: Reader, state: State) -> None:
        """Find which versions up to the compacted revision etcd takes: those that are still live at
        `_revision`, or, if no key at all is, those that live at the compacted one. So says etcd's code, not
        its documentation."""
        if 0 < self._revision <= state.compacted_revision:
            raise Status(*COMPACTED)
        if self._revision > state.revision:
            raise Status(*FUTURE_REVISION)
        self._state = state
        self._revision = self._revision or state.revision
        self._checksum.add(_BUCKET)
        if self._revision > 0 and state.compacted_revision > 0:
            anything_live = next(View(reader, state).places(b"\x00", b"\x00", self._revision), None)
            live_at = state.compacted_revision if anything_live is None else self._revision
            self._next_change = _first_change(state)
            self._end_of_changes = place_of(live_at + 1, 0)

    def _follow_changes(self, reader: Reader, start: bytes) -> None:
        assert self._state is not None
        compacted = place_of(self._state.compacted_revision + 1, 0)
        self._next_change = None
        for places, rows in _some_columns(reader, start, self._end_of_changes):
            self._replaced.update(place for place in map(previous_of, rows) if place < compacted)
            self._next_change = places[-1] + b"\0"

    def _add_versions(self, reader: Reader) -> bool:
        """Return True if there is nothing more to add."""
        assert self._state is not None
        compacted = place_of(max(self._state.compacted_revision, 0) + 1, 0)
        replaced, checksum, is_done = self._replaced, self._checksum, True
        for places, rows in _some_columns(reader, self._next, place_of(self._revision + 1, 0)):
            is_done = False
            self._next = places[-1] + b"\0"
            if DELETED not in map(change_of, rows) and replaced.isdisjoint(places):
                pieces = [b"_"] * (4 * len(places))
                pieces[0::4], pieces[2::4], pieces[3::4] = (
                    map(_main, places),
                    map(_sub, places),
                    map(key_value_of, rows),
                )
                checksum.add(b"".join(pieces))
                continue
            for place, row in zip(places, rows, strict=True):
                is_delete = change_of(row) == DELETED
                if place < compacted and (is_delete or place in replaced):
                    continue
                key_value = b"t" + deleted_key_value(row) if is_delete else key_value_of(row)
                checksum.add(b"%b_%b%b" % (_main(place), _sub(place), key_value))
        return is_done


def _some_columns(
    reader: Reader, start: bytes, end: bytes
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    return islice(reader.scan_columns(REVISIONS, start, end), _COLUMNS_PER_STEP)


def hash_tables(reader: Reader, tables: tuple[str, ...]) -> int:
    """Compute a CRC-32C over every row of `tables`, in order."""
    checksum = _Checksum()
    reader = whole(reader, State.load(reader))
    for table in tables:
        checksum.add(b"%d %s" % (len(table), table.encode()))
        for key, value in reader.scan(table, b"", None):
            packed = pack(value)
            checksum.add(b"%d %d " % (len(key), len(packed)))
            checksum.add(key)
            checksum.add(packed)
    return checksum.value()


class _Checksum:
    def __init__(self) -> None:
        self._crc = 0
        self._pending = bytearray()

    def add(self, data: bytes) -> None:
        self._pending += data
        if len(self._pending) >= _CHUNK_BYTES:
            self.value()

    def value(self) -> int:
        self._crc = google_crc32c.extend(self._crc, bytes(self._pending))
        self._pending.clear()
        return self._crc


def _first_change(state: State) -> bytes:
    """Return the place from which on changes may name versions up to the compacted revision: what compaction
    has walked names none any more."""
    return min(
        place_of(state.compaction_main, state.compaction_sub), place_of(state.compacted_revision + 1, 0)
    )


def replaced_up_to(reader: Reader, state: State, revision: int) -> set[bytes]:
    """Return the places up to the compacted revision whose keys have changed again up to `revision`."""
    if state.compacted_revision <= 0:
        return set()
    compacted = place_of(state.compacted_revision + 1, 0)
    changes = reader.scan_columns(REVISIONS, _first_change(state), place_of(max(revision, 0) + 1, 0))
    return {previous for _, rows in changes for previous in map(previous_of, rows) if previous < compacted}
