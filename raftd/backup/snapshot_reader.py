"""Converts a snapshot in etcd's format to the rows of a new store.

The file may come from etcd (3.4 and 3.5 are tested) or from raftd. The conversion is deterministic, so all
members of a new cluster get the same rows from the same file. The only exception is the proposed revision
(`raftd.backup.revision_bump`).

etcd's file contains only the versions of keys, ordered by revision, and no index. A first pass sorts the
versions' metadata by key, which yields the indexes and each version's predecessor. A second pass copies the
versions. This way, the tables are written in order, and only long keys ever need a lookup.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import repeat
from operator import add
from pathlib import Path
from struct import Struct
from tempfile import TemporaryFile
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from raftd.backup.auth_buckets import policy_in
from raftd.backup.external_sort import ExternalSort
from raftd.backup.revision_bump import PROPOSAL_KEY, bumped
from raftd.kv.auth.policy import Policy
from raftd.kv.fork import ANCESTORS_KEY, ancestors_row
from raftd.kv.mvcc.store import ANCHOR_INTERVAL
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS, LINKS, REVISION_BYTES
from raftd.kv.schema.lease_rows import LEASE_KEYS, LEASES, lease_key
from raftd.kv.schema.metadata import POLICY_KEY, STATE, STATE_KEY, State
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.version_rows import (
    CREATED,
    DELETED,
    NO_REVISION_KEY,
    REVISIONS,
    UPDATED,
    KeyRow,
    change_of,
    delete_rows,
    live_revision_key,
    parsed,
    previous_of,
    revision_key_of,
)
from raftd.shared.bolt.layout import PAGE_BYTES
from raftd.shared.bolt.reader import BoltFile, NotBolt
from raftd.shared.bolt.restore_space import restore_bytes
from raftd.shared.bolt.scratch_map import ScratchMap, scratch_map
from raftd.shared.bulk import in_batches
from raftd.shared.encoding.compression import COMPRESSED, HEAD_BYTES, is_compressed
from raftd.shared.first_revision import REACHED_KEY
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.lineage import SNAPSHOT_KEY, ancestors_in
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.store.files.disk_usage import NO_SPACE, disk_full

BATCH_ROWS: Final = 8192
BATCH_BYTES: Final = 8 << 20
"""The size limits of one batch of rows."""
RESTORED_KEY: Final = b"restored"
"""The row of the table `state` that holds the digest of the restored snapshot."""
_COMPACTION_KEYS: Final = (b"scheduledCompactRev", b"finishedCompactRev")
_DATA_BUCKETS: Final = (b"key", b"lease", b"auth", b"authUsers", b"authRoles")
_READ_BYTES: Final = 1 << 20
_ETCD_REVISION_BYTES: Final = 17
"""A revision in etcd's format: eight bytes, an underscore, and eight bytes of sub-revision."""
_NO_SUB: Final = b"_" + bytes(8)
_is_revision: Final = re.compile(rb".{8}_.{8}t?", re.DOTALL).fullmatch
"""Matches a key of etcd's bucket `key`: the revision, the sub-revision, and an optional tombstone mark."""
_METADATA: Final = Struct(">18sqqq")
"""A version's key in etcd's bucket, followed by its create revision, version number and lease."""
_METADATA_BYTES: Final = _METADATA.size
_fields_of: Final = Struct(">QxQ?qqq").unpack_from
"""Decodes `_METADATA`, and splits its key into the revision, the sub-revision and the tombstone mark."""
_HEADER: Final = Struct(">QQ16sB")
"""A version's revision and sub-revision, its predecessor's revision key, and the kind of change."""
_CREATION_HEADER: Final = NO_REVISION_KEY + bytes([CREATED])
_FIRST_GRANT: Final = 1 << 63
"""Higher than any grant number that the log assigns."""

Rows = Mapping[str, dict[bytes, Any]]
"""New rows by table."""


class NotRestorable(Exception):
    """The file is not a snapshot, or cannot be restored; the text says why."""


def checked_digest(path: Path, *, is_stored: bool = True) -> bytes:
    """Return a snapshot's digest. Raises NotRestorable if it differs from the one stored in the file. With
    `is_stored` False, the stored digest may be missing or wrong."""
    try:
        size_bytes = path.stat().st_size
        with path.open("rb") as file:
            if is_compressed(file.peek(HEAD_BYTES)):
                raise NotRestorable(f"{path} {COMPRESSED}")
            digest = hashlib.sha256()
            left_bytes = size_bytes - size_bytes % PAGE_BYTES
            while left_bytes and (data := file.read(min(_READ_BYTES, left_bytes))):
                digest.update(data)
                left_bytes -= len(data)
            stored = file.read()
    except OSError as error:
        raise NotRestorable(f"cannot read {path}: {error.strerror}") from None
    if is_stored and stored != digest.digest():
        raise NotRestorable(f"{path} is not a complete snapshot: its digest does not match; save it again")
    return digest.digest()


def stored_digest(path: Path) -> bytes:
    """Return the digest with which a snapshot ends, without checking it. Raises OSError."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - hashlib.sha256().digest_size))
        return file.read()


def lineage_of(path: Path) -> int | None:
    """Return the lineage id of the cluster that saved a snapshot, or None if the file does not record it."""
    try:
        with BoltFile(path) as file:
            forks = ancestors_in(dict(file.rows(b"meta")).get(SNAPSHOT_KEY, b""), 0)
    except OSError, NotBolt:
        return None
    return forks[0].parent if forks else None


def content_digest(path: Path) -> bytes:
    """Return a digest of the data in a database of etcd, whatever the layout of its pages. Raises
    NotRestorable."""
    digest = hashlib.sha256()
    try:
        with BoltFile(path) as file:
            compactions = [row for row in file.rows(b"meta") if row[0] in _COMPACTION_KEYS]
            for rows in (compactions, *map(file.rows, _DATA_BUCKETS)):
                for key, value in rows:
                    digest.update(b"%d %d %b%b" % (len(key), len(value), key, value))
                digest.update(b"\n")
    except OSError as error:
        raise NotRestorable(f"cannot read {path}: {error.strerror}") from None
    except NotBolt as error:
        raise NotRestorable(f"{path} is damaged: {error}") from None
    return digest.digest()


def bumped_digest(digest: bytes, bump_revision: int) -> bytes:
    """Return a digest that identifies both the snapshot and the revision bump."""
    return hashlib.sha256(digest + b"%d" % bump_revision).digest() if bump_revision else digest


def is_of_etcd(path: Path) -> bool:
    """True if the snapshot was written by etcd. Raises NotRestorable."""
    with _open_snapshot(path) as file:
        return b"consistent_index" in dict(file.rows(b"meta"))


def needed_bytes(path: Path) -> int:
    """Return the disk space that restoring a snapshot takes. Raises NotRestorable."""
    with _open_snapshot(path) as file:
        compacted = _compacted_revision(dict(file.rows(b"meta")))
        return restore_bytes(file.rows(b"key"), compacted, sum(1 for _ in file.rows(b"lease")))


def restored_rows(
    path: Path, digest: bytes, bump_revision: int = 0, scratch: Path | None = None
) -> Iterator[Rows]:
    """Yield all rows of the new store.

    With `bump_revision`, the store starts that many revisions later and all history is compacted, as with
    etcd's `--bump-revision --mark-compacted`. The keys are sorted in temporary files in `scratch`. Raises
    NotRestorable, or DiskFull if there is no space for the temporary files.
    """
    with _open_snapshot(path, scratch) as file, scratch_map(scratch) as links, ExitStack() as stack:

        def new_sort() -> ExternalSort:
            return ExternalSort(stack.enter_context(TemporaryFile(dir=scratch)))

        yield from _Restoration(file, bump_revision, links, new_sort).rows(digest)


@contextmanager
def _open_snapshot(path: Path, scratch: Path | None = None) -> Iterator[BoltFile]:
    try:
        size_bytes = path.stat().st_size
        with BoltFile(path, size_bytes - size_bytes % PAGE_BYTES) as file:
            yield file
    except OSError as error:
        if scratch and error.errno in NO_SPACE:
            raise disk_full(scratch.resolve(), error) from None
        raise NotRestorable(f"cannot restore {path}: {error.strerror}") from None
    except (NotBolt, DecodeError) as error:
        raise NotRestorable(f"{path} is damaged: {error}") from None


class _Restoration:
    """One conversion of a snapshot; call `rows` once."""

    def __init__(
        self, file: BoltFile, bump_revision: int, links: ScratchMap, new_sort: Callable[[], ExternalSort]
    ) -> None:
        self._file = file
        self._is_bump_auto = bump_revision == BUMP_REVISION_AUTO
        self._bump_revision = 0 if self._is_bump_auto else bump_revision
        self._meta: dict[bytes, bytes] = {}
        self._saved_revision = 1
        """The snapshot's own revision, without the bump."""
        self._state = State()
        self._links = _Links(links)
        self._versions_by_key = new_sort()
        """For each version: its encoded key and its `_METADATA`."""
        self._headers = new_sort()
        """For each version: its revision key, and the header of its row in `revisions`. Versions whose header
        is `_CREATION_HEADER` are omitted."""
        self._lease_key_rows = new_sort()
        """The keys of `lease_keys`."""

    def rows(self, digest: bytes) -> Iterator[Rows]:
        self._meta = dict(self._file.rows(b"meta"))
        leases = self._lease_rows()
        self._sort_by_key()
        yield from self._key_rows(leases)
        yield from _batches(zip(self._lease_key_rows.sorted(), repeat(())), LEASE_KEYS)
        yield from _batches(((lease_key(lease), row) for lease, row in leases.items()), LEASES)
        yield from _batches(self._links.rows.items(), KEYS, HISTORY, LINKS)
        yield from self._version_rows()
        state = self._state
        state.lease_count = len(leases)
        state.revision = self._saved_revision + self._bump_revision
        state.compacted_revision = state.revision if self._bump_revision else _compacted_revision(self._meta)
        policy = policy_in(self._file.rows)
        if policy != Policy():
            state.policy_changes = 1
            yield {STATE: {POLICY_KEY: policy.row()}}
        if ancestors := ancestors_in(self._meta.get(SNAPSHOT_KEY, b""), self._saved_revision):
            yield {STATE: {ANCESTORS_KEY: ancestors_row(ancestors)}}
        if self._is_bump_auto:
            reached = max(state.revision, int.from_bytes(self._meta.get(REACHED_KEY, b"")))
            yield {STATE: {PROPOSAL_KEY: bumped(reached, BUMP_REVISION_AUTO)}}
        row = state.row_before_bump() if self._is_bump_auto else state.row()
        yield {STATE: {STATE_KEY: row, RESTORED_KEY: digest}}

    def _sort_by_key(self) -> None:
        links = cast(Transaction, self._links)
        parse = kv_pb2.KeyValue.FromString
        pack = _METADATA.pack
        last_revision = b""
        for versions in self._version_batches():
            keys, metadata = [], []
            for revision, key_value in versions:
                if not _is_revision(revision) or revision[:_ETCD_REVISION_BYTES] <= last_revision:
                    raise NotBolt(f"{revision!r} is not a valid revision, or is out of order")
                last_revision = revision
                kv = parse(key_value)
                keys.append(kv.key)
                metadata.append(pack(revision, kv.create_revision, kv.version, kv.lease))
            encoded_keys = key_encoding.encode_keys(links, keys, self._state)
            self._versions_by_key.add(list(map(add, encoded_keys, metadata, strict=True)))

    def _key_rows(self, leases: Mapping[int, object]) -> Iterator[Rows]:
        """Yield the rows of `keys` and `history`, and collect the headers and the attached keys."""
        live_rows: dict[bytes, KeyRow] = {}
        for records in in_batches(self._versions_by_key.sorted(), BATCH_ROWS):
            anchors: dict[bytes, tuple[()]] = {}
            headers = []
            for record in records:
                encoded_key = record[:-_METADATA_BYTES]
                revision, sub, is_tombstone, create_revision, version, lease = _fields_of(
                    record, -_METADATA_BYTES
                )
                previous_row = live_rows.pop(encoded_key, None)
                if not is_tombstone:
                    # Like etcd, keep a key whose lease is missing, and never expire it.
                    live_rows[encoded_key] = (
                        create_revision,
                        revision,
                        sub,
                        version,
                        lease if lease in leases else 0,
                    )
                change = DELETED if is_tombstone else CREATED if version == 1 else UPDATED
                if previous_row or change != CREATED:
                    previous = live_revision_key(previous_row) if previous_row else NO_REVISION_KEY
                    headers.append(_HEADER.pack(revision, sub, previous, change))
                if is_tombstone or version % ANCHOR_INTERVAL == 0:
                    anchors[encoded_key + revision_key_of(revision, sub)] = ()
            self._headers.add(headers)
            # The last key may have further versions in the next batch.
            complete_rows = live_rows
            live_rows = dict([complete_rows.popitem()]) if complete_rows else {}
            self._attach(complete_rows)
            yield {KEYS: complete_rows, HISTORY: anchors}
        self._attach(live_rows)
        yield {KEYS: live_rows}

    def _attach(self, live: Mapping[bytes, KeyRow]) -> None:
        self._lease_key_rows.add(
            [lease_key(lease) + encoded_key for encoded_key, (_, _, _, _, lease) in live.items() if lease]
        )

    def _version_rows(self) -> Iterator[Rows]:
        headers = self._headers.sorted()
        header = next(headers, b"")
        for versions in self._version_batches():
            rows: dict[bytes, bytes] = {}
            for revision, key_value in versions:
                revision_key = revision[:8] + revision[9:_ETCD_REVISION_BYTES]
                if header[:REVISION_BYTES] != revision_key:
                    rows[revision_key] = _CREATION_HEADER + key_value
                    continue
                row = header[REVISION_BYTES:] + key_value
                if change_of(row) == DELETED:  # etcd's tombstone lacks the revision
                    (row,) = delete_rows(
                        [previous_of(row)], [parsed(row).key], [int.from_bytes(revision[:8])]
                    )
                rows[revision_key] = row
                header = next(headers, b"")
            yield {REVISIONS: rows}

    def _version_batches(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield batches of (revision, version) from etcd's bucket, followed by an empty version that marks
        the bump, if any."""
        batch: list[tuple[bytes, bytes]] = []
        last_revision = b""
        size_bytes = 0
        for row in self._file.rows(b"key"):
            last_revision, key_value = row
            batch.append(row)
            size_bytes += len(key_value)
            if len(batch) == BATCH_ROWS or size_bytes > BATCH_BYTES:
                yield batch
                batch, size_bytes = [], 0
        # If the last revisions were deletions, compaction has left no row of them.
        self._saved_revision = max(
            1, int.from_bytes(last_revision[:8], "big"), _compacted_revision(self._meta)
        )
        if self._bump_revision:
            bumped_revision = self._saved_revision + self._bump_revision
            batch.append(
                (bumped_revision.to_bytes(8, "big") + (last_revision[8:_ETCD_REVISION_BYTES] or _NO_SUB), b"")
            )
        if batch:
            yield batch

    def _lease_rows(self) -> dict[int, tuple[int, int]]:
        """Return the rows of the leases by id."""
        leases = {}
        for number, (_, row) in enumerate(self._file.rows(b"lease")):
            # In etcd's leasepb.Lease, field 1 is the id and field 2 the TTL; this message has them swapped.
            swapped = rpc_pb2.LeaseGrantRequest.FromString(row)
            leases[swapped.TTL] = (swapped.ID, _FIRST_GRANT + number)
        return leases


def _compacted_revision(meta: Mapping[bytes, bytes]) -> int:
    revisions = [meta[name][:8] for name in _COMPACTION_KEYS if name in meta]
    return max((int.from_bytes(revision, "big") for revision in revisions), default=-1)


def _batches(rows: Iterable[tuple[bytes, Any]], *tables: str) -> Iterator[Rows]:
    for batch in in_batches(rows, BATCH_ROWS):
        yield {table: dict(batch) for table in tables}


class _Links:
    """Collects the links of long keys, which are the same rows in three tables. Implements just enough of
    `Transaction` for the key encoding."""

    def __init__(self, rows: ScratchMap) -> None:
        self.rows = rows

    def get(self, table: str, key: bytes) -> Any:
        return self.rows.get(key)

    def insert(self, table: str, key: bytes, value: Any) -> None:
        self.rows.put(key, value)
