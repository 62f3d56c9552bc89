"""Writes a store as a snapshot in etcd's format: etcd's database file, followed by a digest.

`etcdctl snapshot restore` turns it into an etcd with the same revisions, versions and leases. State that only
raftd has, such as sessions, is omitted.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from raftd.backup.auth_buckets import buckets_of
from raftd.kv.auth.policy import Policies
from raftd.kv.fork import read_lineage
from raftd.kv.mvcc.hashes import replaced_up_to
from raftd.kv.mvcc.masked_view import masked
from raftd.kv.schema.lease_rows import all_leases
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import (
    DELETED,
    REVISIONS,
    change_of,
    deleted_key_value,
    key_value_of,
    revision_key_of,
    varint,
)
from raftd.shared.bolt.writer import write_bolt
from raftd.shared.lineage import SNAPSHOT_KEY

READ_BYTES: Final = 1 << 20
_EMPTY_BUCKETS: Final = (
    b"alarm",
    b"cluster",
    b"members",
    b"members_removed",
)
_UNSIGNED: Final = (1 << 64) - 1
"""A mask that converts a signed 64-bit lease id to its unsigned form."""


def write_snapshot(
    reader: Reader, file: BinaryIO, checkpoint: Callable[[], None] = lambda: None, cluster_id: int = 0
) -> int:
    """Write the snapshot to an empty file, and return its size.

    `checkpoint` is called regularly, and may raise to abort. If `cluster_id` is given, the snapshot records
    this cluster's lineage, which becomes the parent of any cluster that is restored from the snapshot.
    """
    state = State.load(reader)
    meta = {SNAPSHOT_KEY: read_lineage(reader, cluster_id).encode(state.revision)} if cluster_id else {}
    reader = masked(reader, state)
    if state.compacted_revision > 0:
        compacted = _revision(revision_key_of(state.compacted_revision, 0))
        meta |= {b"finishedCompactRev": compacted, b"scheduledCompactRev": compacted}
    filled = {
        b"key": _keys(reader, state, checkpoint),
        b"lease": _leases(reader),
        b"meta": sorted(meta.items()),
        **buckets_of(Policies().of(reader, state)),
    }
    size_bytes = write_bolt(file, {**dict.fromkeys(_EMPTY_BUCKETS, ()), **filled})
    file.seek(0)
    digest = hashlib.sha256()
    while data := file.read(READ_BYTES):
        checkpoint()
        digest.update(data)
    return size_bytes + file.write(digest.digest())


def _keys(reader: Reader, state: State, checkpoint: Callable[[], None]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the versions that etcd would have. Of the versions up to the compacted revision, only those that
    are live at that revision are included."""
    compacted = revision_key_of(max(state.compacted_revision, 0) + 1, 0)
    replaced = replaced_up_to(reader, state, state.compacted_revision)
    for revision_keys, rows in reader.scan_columns(REVISIONS, b"", None):
        checkpoint()
        for revision_key, row in zip(revision_keys, rows, strict=True):
            is_delete = change_of(row) == DELETED
            if revision_key < compacted and (is_delete or revision_key in replaced):
                continue
            if is_delete:
                # etcd marks a tombstone with the suffix "t".
                yield _revision(revision_key) + b"t", deleted_key_value(row)
            else:
                yield _revision(revision_key), key_value_of(row)


def _revision(revision_key: bytes) -> bytes:
    """Convert a revision key to etcd's form, which has an underscore between revision and sub-revision."""
    return revision_key[:8] + b"_" + revision_key[8:]


def _leases(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the leases in etcd's encoding: id and TTL. After a restore, each has its full TTL left."""
    for lease in sorted(all_leases(reader), key=lambda lease: lease.id & _UNSIGNED):
        identity = lease.id & _UNSIGNED
        # The value is a protobuf message: the tag 0x08 precedes the id, and 0x10 the TTL.
        yield identity.to_bytes(8, "big"), b"\x08" + varint(identity) + b"\x10" + varint(lease.ttl_s)
