"""Checksums of the state, for comparing replicas with each other or with an etcd.

`hash_kv` is etcd's HashKV: a CRC-32C over etcd's bucket `key` up to a revision. It equals etcd's for the same
history, and does not change while compacted versions are being removed. `hash_tables` covers every row, to
compare our own nodes at one log index. Both read the whole history, so they must run on a worker thread.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

import google_crc32c

from raftd.kv.mvcc.masked_view import masked
from raftd.kv.mvcc.revision_set import RevisionSet
from raftd.kv.mvcc.store import View
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import (
    DELETED,
    REVISIONS,
    change_of,
    deleted_key_value,
    key_value_of,
    previous_of,
    revision_key_of,
)
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.errors import COMPACTED, FUTURE_REVISION

_BUCKET: Final = b"key"
_revision_part: Final[Callable[[bytes], bytes]] = itemgetter(slice(0, 8))
_sub_revision_part: Final[Callable[[bytes], bytes]] = itemgetter(slice(8, 16))
_COLUMNS_PER_STEP: Final = 16
"""Batches of at most 256 rows that one step reads: about 4 ms."""
_CHUNK_BYTES: Final = 65_536
"""Bytes that are buffered for one call of the CRC function. A single record may be larger."""


class KeyValueHash(NamedTuple):
    hash: int
    hash_revision: int
    """The hash covers the history up to this revision."""
    revision: int
    """The store's current revision."""
    compacted_revision: int


def hash_kv(reader: Reader, revision: int) -> KeyValueHash:
    """Compute HashKV up to `revision`; 0 is the current one. Raises Status: compacted, future revision."""
    history = HistoryHash(revision)
    reader = masked(reader, State.load(reader))
    while (result := history.step(reader)) is None:
        pass
    return result


class HistoryHash:
    """Computes HashKV incrementally. Each step may use a new transaction, so that none is held for long. A
    first pass collects the superseded versions, which are left out, and a second pass hashes the rest."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._state: State | None = None
        """The state that the first step saw."""
        self._checksum = _Checksum()
        self._superseded_keys = RevisionSet()
        """Revision keys, up to the compacted revision, of versions that were superseded. Complete once
        `_next_to_collect` is None."""
        self._next_to_collect: bytes | None = None
        self._end_of_collection = b""
        self._next_to_hash = b""

    def step(self, reader: Reader) -> KeyValueHash | None:
        """Read a few thousand rows, and return the hash after the last step. Raises Status if the revision is
        in the future or compacted, or if a compaction has happened since the first step."""
        state = State.load(reader)
        reader = masked(reader, state)
        if self._state is None:
            self._begin(reader, state)
        elif state.compacted_revision != self._state.compacted_revision:
            raise COMPACTED.status()
        if self._next_to_collect is not None:
            self._collect_superseded(reader, self._next_to_collect)
            return None
        if self._revision > 0 and not self._add_versions(reader):
            return None
        return KeyValueHash(self._checksum.value(), self._revision, state.revision, state.compacted_revision)

    def _begin(self, reader: Reader, state: State) -> None:
        """Determine which versions up to the compacted revision etcd hashes: the versions that are still live
        at `_revision` or, if no key is live then, the versions that are live at the compacted revision. This
        follows etcd's code, not its documentation."""
        if 0 < self._revision < state.compacted_revision:
            raise COMPACTED.status()
        if self._revision > state.revision:
            raise FUTURE_REVISION.status()
        self._state = state
        self._revision = self._revision or state.revision
        self._checksum.add(_BUCKET)
        if self._revision > 0 and state.compacted_revision > 0:
            anything_live = next(View(reader, state).revision_keys(b"\x00", b"\x00", self._revision), None)
            live_at = state.compacted_revision if anything_live is None else self._revision
            self._next_to_collect = _first_change(state)
            self._end_of_collection = revision_key_of(live_at + 1, 0)

    def _collect_superseded(self, reader: Reader, start: bytes) -> None:
        assert self._state is not None
        compacted_end = revision_key_of(self._state.compacted_revision + 1, 0)
        self._next_to_collect = None
        for revision_keys, rows in _some_columns(reader, start, self._end_of_collection):
            self._superseded_keys.update(
                revision_key for revision_key in map(previous_of, rows) if revision_key < compacted_end
            )
            self._next_to_collect = revision_keys[-1] + b"\0"

    def _add_versions(self, reader: Reader) -> bool:
        """Hash the next rows. Return True if there were none left."""
        assert self._state is not None
        compacted_end = revision_key_of(max(self._state.compacted_revision, 0) + 1, 0)
        superseded = self._superseded_keys
        checksum = self._checksum
        is_done = True
        for revision_keys, rows in _some_columns(
            reader, self._next_to_hash, revision_key_of(self._revision + 1, 0)
        ):
            is_done = False
            self._next_to_hash = revision_keys[-1] + b"\0"
            if DELETED not in map(change_of, rows) and superseded.isdisjoint(revision_keys):
                # The same bytes as below, joined at once: revision, "_", sub-revision and KeyValue.
                pieces = [b"_"] * (4 * len(revision_keys))
                pieces[0::4] = map(_revision_part, revision_keys)
                pieces[2::4] = map(_sub_revision_part, revision_keys)
                pieces[3::4] = map(key_value_of, rows)
                checksum.add(b"".join(pieces))
                continue
            for revision_key, row in zip(revision_keys, rows, strict=True):
                is_delete = change_of(row) == DELETED
                if revision_key < compacted_end and (is_delete or revision_key in superseded):
                    continue
                key_value = b"t" + deleted_key_value(row) if is_delete else key_value_of(row)
                checksum.add(
                    b"%b_%b%b" % (_revision_part(revision_key), _sub_revision_part(revision_key), key_value)
                )
        return is_done


def _some_columns(
    reader: Reader, start: bytes, end: bytes
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    return islice(reader.scan_columns(REVISIONS, start, end), _COLUMNS_PER_STEP)


def hash_tables(reader: Reader, tables: tuple[str, ...]) -> int:
    """Compute a CRC-32C over every row of `tables`, in order."""
    checksum = _Checksum()
    reader = masked(reader, State.load(reader))
    for table in tables:
        checksum.add(b"%d %s" % (len(table), table.encode()))
        for key, value in reader.scan(table, b"", None):
            packed = pack(value)
            checksum.add(b"%d %d " % (len(key), len(packed)))
            checksum.add(key)
            checksum.add(packed)
    return checksum.value()


class _Checksum:
    """A CRC-32C that buffers its input, so that small pieces share one call of the CRC function."""

    def __init__(self) -> None:
        self._crc = 0
        self._pending = bytearray()

    def add(self, data: bytes) -> None:
        self._pending += data
        if len(self._pending) >= _CHUNK_BYTES:
            self.value()  # folds the pending bytes into the CRC

    def value(self) -> int:
        self._crc = google_crc32c.extend(self._crc, bytes(self._pending))
        self._pending.clear()
        return self._crc


def _first_change(state: State) -> bytes:
    """Return the first revision key whose row may refer to a version up to the compacted revision. For the
    rows that compaction has passed, such versions are already removed."""
    return min(
        revision_key_of(state.compaction_main, state.compaction_sub),
        revision_key_of(state.compacted_revision + 1, 0),
    )


def replaced_up_to(reader: Reader, state: State, revision: int) -> RevisionSet:
    """Return the revision keys, up to the compacted revision, of versions that were superseded by
    `revision`."""
    replaced = RevisionSet()
    if state.compacted_revision <= 0:
        return replaced
    compacted_end = revision_key_of(state.compacted_revision + 1, 0)
    changes = reader.scan_columns(REVISIONS, _first_change(state), revision_key_of(max(revision, 0) + 1, 0))
    for _, rows in changes:
        replaced.update([previous for previous in map(previous_of, rows) if previous < compacted_end])
    return replaced
