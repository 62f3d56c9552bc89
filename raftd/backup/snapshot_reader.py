"""Converts a snapshot in etcd's format to the rows of a new store.

The file may come from etcd (3.4 and 3.5 are tested) or from raftd. The conversion is deterministic, so all
members of a new cluster get the same rows from the same file, but for a proposed revision
(`raftd.backup.revision_bump`).
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from raftd.backup.auth_buckets import policy_in
from raftd.backup.revision_bump import PROPOSAL_KEY, bumped
from raftd.kv.auth.policy import Policy
from raftd.kv.fork import ANCESTORS_KEY, ancestors_row
from raftd.kv.mvcc.store import ANCHOR_INTERVAL
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS, LINKS
from raftd.kv.schema.lease_rows import LEASE_KEYS, LEASES, lease_key
from raftd.kv.schema.metadata import POLICY_KEY, STATE, STATE_KEY, State
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.version_rows import (
    CREATED,
    NO_REVISION_KEY,
    REVISIONS,
    UPDATED,
    KeyRow,
    delete_rows,
    live_revision_key,
    main_and_sub,
)
from raftd.shared.bolt.layout import PAGE_BYTES
from raftd.shared.bolt.reader import BoltFile, NotBolt
from raftd.shared.bulk import in_batches
from raftd.shared.encoding.msgpack_packer import pack, unpack
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.lineage import SNAPSHOT_KEY, ancestors_in
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.restore_space import restore_bytes
from raftd.shared.scratch_map import ScratchMap, scratch_map
from raftd.store.files.disk_usage import NO_SPACE, disk_full

BATCH_ROWS: Final = 8192
BATCH_BYTES: Final = 8 << 20
"""The size limits of one batch of rows."""
RESTORED_KEY: Final = b"restored"
"""The row of the table `state` that holds the digest of the restored snapshot."""
_COMPACTION_KEYS: Final = (b"scheduledCompactRev", b"finishedCompactRev")
_DATA_BUCKETS: Final = (b"key", b"lease", b"auth", b"authUsers", b"authRoles")
_READ_BYTES: Final = 1 << 20
_DIGEST_BYTES: Final = 32
_REVISION_BYTES: Final = 17
_NO_SUB: Final = b"_" + bytes(8)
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


def needed_bytes(path: Path) -> int:
    """Return the disk space that restoring a snapshot takes. Raises NotRestorable."""
    with _opened(path) as file:
        compacted = _compacted_revision(dict(file.rows(b"meta")))
        return restore_bytes(file.rows(b"key"), compacted, sum(1 for _ in file.rows(b"lease")))


def restored_rows(
    path: Path, digest: bytes, bump_revision: int = 0, scratch: Path | None = None
) -> Iterator[Rows]:
    """Yield all rows of the new store. With `bump_revision`, it starts that many revisions later and all
    history is compacted, as with etcd's `--bump-revision --mark-compacted`. The keys are sorted in temporary
    files in `scratch`. Raises NotRestorable, or DiskFull for those."""
    with _opened(path, scratch) as file, ExitStack() as stack:
        restoration = _Restoration(file, bump_revision, lambda: stack.enter_context(scratch_map(scratch)))
        yield from restoration.rows(digest)


@contextmanager
def _opened(path: Path, scratch: Path | None = None) -> Iterator[BoltFile]:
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
    def __init__(self, file: BoltFile, bump_revision: int, new_map: Callable[[], ScratchMap]) -> None:
        self._file = file
        self._is_auto = bump_revision == BUMP_REVISION_AUTO
        self._bump_revision = 0 if self._is_auto else bump_revision
        self._meta: dict[bytes, bytes] = {}
        self._saved_revision = 1
        """The snapshot's own revision, without the bump."""
        self._state = State()
        self._live = new_map()
        """The rows of `keys` so far."""
        self._anchors, self._attached, self._links = new_map(), new_map(), _Links(new_map())

    def rows(self, digest: bytes) -> Iterator[Rows]:
        self._meta = dict(self._file.rows(b"meta"))
        yield from self._versions()
        leases = self._leases()
        yield from _batches(((lease_key(lease), row) for lease, row in leases.items()), LEASES)
        state = self._state
        state.lease_count = len(leases)
        state.revision = max(state.revision, self._saved_revision)
        state.compacted_revision = state.revision if self._bump_revision else _compacted_revision(self._meta)
        yield from _batches(self._live_rows(leases), KEYS)
        self._live.close()
        for table, keys in ((HISTORY, self._anchors), (LEASE_KEYS, self._attached)):
            yield from _batches(((key, ()) for key, _ in keys.items()), table)
            keys.close()
        yield from _batches(self._links.rows.items(), KEYS, HISTORY, LINKS)
        policy = policy_in(self._file.rows)
        if policy != Policy():
            state.policy_changes = 1
            yield {STATE: {POLICY_KEY: policy.row()}}
        if ancestors := ancestors_in(self._meta.get(SNAPSHOT_KEY, b""), self._saved_revision):
            yield {STATE: {ANCESTORS_KEY: ancestors_row(ancestors)}}
        if self._is_auto:
            yield {STATE: {PROPOSAL_KEY: bumped(state.revision, BUMP_REVISION_AUTO)}}
        row = state.row_before_bump() if self._is_auto else state.row()
        yield {STATE: {STATE_KEY: row, RESTORED_KEY: digest}}

    def _live_rows(self, leases: Mapping[int, object]) -> Iterator[tuple[bytes, KeyRow]]:
        """Yield the rows of `keys`, and collect those of `lease_keys`."""
        for physical, packed in self._live.items():
            create_revision, main, sub, version, lease = unpack(packed)
            if lease in leases:
                self._attached.put(lease_key(lease) + physical)
            # Like etcd, keep a key whose lease is missing, and never expire it.
            yield physical, (create_revision, main, sub, version, lease if lease in leases else 0)

    def _versions(self) -> Iterator[Rows]:
        versions: dict[bytes, bytes] = {}
        size_bytes = 0
        for revision, key_value in self._versions_of_file():
            if len(revision) not in (_REVISION_BYTES, _REVISION_BYTES + 1):
                raise NotBolt(f"{revision!r} is not a revision")
            revision_key = revision[:8] + revision[9:_REVISION_BYTES]
            kv = kv_pb2.KeyValue.FromString(key_value)
            physical = key_encoding.physical_key(cast(Transaction, self._links), kv.key, self._state)
            main, sub = main_and_sub(revision_key)
            before = self._live.get(physical)
            previous = NO_REVISION_KEY if before is None else live_revision_key(unpack(before))
            if len(revision) > _REVISION_BYTES:
                (versions[revision_key],) = delete_rows([previous], [kv.key], [main])
                self._live.delete(physical)
                self._anchors.put(physical + revision_key)
            else:
                change = CREATED if kv.version == 1 else UPDATED
                versions[revision_key] = b"%b%c%b" % (previous, change, key_value)
                self._live.put(physical, pack((kv.create_revision, main, sub, kv.version, kv.lease)))
                if kv.version % ANCHOR_INTERVAL == 0:
                    self._anchors.put(physical + revision_key)
            self._state.revision = max(self._state.revision, main)
            size_bytes += len(key_value)
            if len(versions) == BATCH_ROWS or size_bytes > BATCH_BYTES:
                yield {REVISIONS: versions}
                versions, size_bytes = {}, 0
        yield {REVISIONS: versions}

    def _versions_of_file(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (revision, version) from etcd's bucket, followed by an empty version that marks the bump, if
        any."""
        latest = b""
        for latest, key_value in self._file.rows(b"key"):
            yield latest, key_value
        # If the last revisions were deletions, compaction has left no row of them.
        self._saved_revision = max(1, int.from_bytes(latest[:8], "big"), _compacted_revision(self._meta))
        if self._bump_revision:
            main = self._saved_revision + self._bump_revision
            yield main.to_bytes(8, "big") + (latest[8:_REVISION_BYTES] or _NO_SUB), b""

    def _leases(self) -> dict[int, tuple[int, int]]:
        """Return the rows of the leases by id."""
        found = {}
        for number, (_, row) in enumerate(self._file.rows(b"lease")):
            # In etcd's leasepb.Lease, field 1 is the id and field 2 the TTL; this message has them swapped.
            swapped = rpc_pb2.LeaseGrantRequest.FromString(row)
            found[swapped.TTL] = (swapped.ID, _FIRST_GRANT + number)
        return found


def _compacted_revision(meta: Mapping[bytes, bytes]) -> int:
    found = [meta[name][:8] for name in _COMPACTION_KEYS if name in meta]
    return max((int.from_bytes(revision, "big") for revision in found), default=-1)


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
