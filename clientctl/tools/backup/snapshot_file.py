"""Reads and writes snapshots in etcd's format, and converts events to their rows. All I/O blocks."""

import hashlib
import mmap
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

import google_crc32c

from clientctl.tools.backup.config import CHUNK_BYTES
from clientctl.tools.backup.objects import Row
from raftd.shared.bolt.layout import PAGE_BYTES
from raftd.shared.bolt.reader import BoltFile
from raftd.shared.bolt.scratch_map import ScratchMap, scratch_map
from raftd.shared.bolt.writer import write_bolt
from raftd.shared.lineage import SNAPSHOT_KEY, Lineage, ancestors_in
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import LeaseGrantRequest

VERSIONS: Final = b"key"
LEASES: Final = b"lease"
META: Final = b"meta"
AUTH_BUCKETS: Final = (b"auth", b"authRoles", b"authUsers")
_REVISION_KEY: Final = Struct(">QcQ")
_STAND_IN_BYTES: Final = 32
_TOMBSTONE: Final = b"t"


def revision_of(revision_key: bytes) -> int:
    return int.from_bytes(revision_key[:8], "big")


def is_tombstone(revision_key: bytes) -> bool:
    return len(revision_key) > _REVISION_KEY.size


def shortened(key: bytes) -> bytes:
    """Return a short key as it is, and the hash of a long one. This keeps a temporary map of keys much
    smaller than the snapshot."""
    return key if len(key) < _STAND_IN_BYTES else hashlib.blake2s(key, digest_size=_STAND_IN_BYTES).digest()


def rows_of(events: Iterable[Event]) -> Iterator[Row]:
    """Yield the rows that etcd stores for the events of whole revisions."""
    revision = sub_revision = 0
    for event in events:
        pair = event.kv
        sub_revision = sub_revision + 1 if pair.mod_revision == revision else 0
        revision = pair.mod_revision
        revision_key = _REVISION_KEY.pack(revision, b"_", sub_revision)
        if event.type == Event.DELETE:
            yield revision_key + _TOMBSTONE, KeyValue(key=pair.key).SerializeToString()
        else:
            yield revision_key, pair.SerializeToString()


def lease_rows(leases: Mapping[int, int]) -> list[Row]:
    # In etcd's leasepb.Lease, field 1 is the id and field 2 the TTL. LeaseGrantRequest, which is used in its
    # place, has them the other way round, so the arguments are swapped.
    return sorted(
        (lease.to_bytes(8, "big", signed=True), LeaseGrantRequest(TTL=lease, ID=ttl_s).SerializeToString())
        for lease, ttl_s in leases.items()
    )


def write_snapshot(path: Path, buckets: Mapping[bytes, Iterable[Row]]) -> None:
    """Write a snapshot. The buckets are consumed in the order of their names."""
    with path.open("w+b") as file:
        write_bolt(file, buckets)
        file.seek(0)
        file.write(hashlib.file_digest(file, "sha256").digest())


class SnapshotFile(BoltFile):
    """An open snapshot. All methods may raise NotBolt."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.size_bytes = path.stat().st_size
        super().__init__(path, self.size_bytes - self.size_bytes % PAGE_BYTES)

    def take_versions(self) -> Iterator[Row]:
        """Yield the key versions, and destroy them in the file, which must be a temporary one. On Linux,
        their disk space is freed as they are read, so that writing a copy needs no additional space."""
        run_begin = run_end = 0

        def free(begin: int, end: int) -> None:
            nonlocal run_begin, run_end
            if begin != run_end or run_end - run_begin >= CHUNK_BYTES:
                # Free only whole pages. The kernel would round a partial page up, and destroy rows that are
                # still to be read.
                run_begin, run_end = run_begin + -run_begin % mmap.PAGESIZE, run_end - run_end % mmap.PAGESIZE
                if run_begin < run_end and hasattr(mmap, "MADV_REMOVE"):
                    with (
                        suppress(OSError),  # not every file system can map for writing, or punch holes
                        self._path.open("r+b") as file,
                        mmap.mmap(file.fileno(), 0) as pages,
                    ):
                        pages.madvise(mmap.MADV_REMOVE, run_begin, run_end - run_begin)
                run_begin = begin
            run_end = end

        yield from self.rows(VERSIONS, free)

    def leases(self) -> dict[int, int]:
        """Return the TTL of each lease, by id."""
        swapped = (LeaseGrantRequest.FromString(row) for _, row in self.rows(LEASES))
        return {lease.TTL: lease.ID for lease in swapped}

    def lineage(self, revision: int) -> Lineage | None:
        """Return the lineage in which this snapshot of `revision` was taken, or None if the snapshot records
        no lineage."""
        forks = ancestors_in(dict(self.rows(META)).get(SNAPSHOT_KEY, b""), revision)
        return Lineage(forks[0].parent, forks[1:]) if forks else None

    def compacted_revision(self) -> int:
        meta = dict(self.rows(META))
        return max(revision_of(meta.get(key, b"")) for key in (b"scheduledCompactRev", b"finishedCompactRev"))

    def revision(self, last_row: Row | None) -> int:
        """Return the snapshot's revision. Compaction may have removed the rows of the newest one."""
        return max(1, revision_of(last_row[0]) if last_row else 0, self.compacted_revision())

    def last_row(self) -> Row | None:
        return max(self.rows(VERSIONS), default=None)

    def hash_kv(self, compacted_revision: int) -> int:
        """Return the HashKV of a cluster with this history that has compacted it at this revision. The rules
        are those of `raftd.kv.mvcc.hashes`."""
        checksum: int = google_crc32c.value(VERSIONS)
        with scratch_map() as live:
            if compacted_revision > 0:
                self._find_live(live, None)
                # The empty key, which marks a revision bump, does not count.
                if not any(key for key, _ in live.items()):
                    live.delete(b"")
                    self._find_live(live, compacted_revision)
            for revision_key, row in self.rows(VERSIONS):
                is_compacted = revision_of(revision_key) <= compacted_revision
                if not is_compacted or live.get(shortened(KeyValue.FromString(row).key)) == revision_key:
                    checksum = google_crc32c.extend(checksum, revision_key + row)
        return checksum

    def _find_live(self, live: ScratchMap, revision: int | None) -> None:
        """Record the revision key of each key that is live at `revision`, or at the end."""
        for revision_key, row in self.rows(VERSIONS):
            if revision is not None and revision_of(revision_key) > revision:
                break
            if is_tombstone(revision_key):
                live.delete(shortened(KeyValue.FromString(row).key))
            else:
                live.put(shortened(KeyValue.FromString(row).key), revision_key)
