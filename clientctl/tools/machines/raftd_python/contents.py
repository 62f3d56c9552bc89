"""Tells what a snapshot or a data directory holds, and replaces the small buckets of a snapshot.

Unlike the other modules here, it also imports the libraries of the installed release. Arguments and results
travel as JSON. Functions may raise NotBolt, DecodeError or OSError.
"""

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypedDict

import msgpack
lazy import lmdb

from raftd.shared.bolt.layout import PAGE_BYTES
from raftd.shared.bolt.reader import BoltFile, NotBolt
from raftd.shared.bolt.restore_space import restore_bytes
from raftd.shared.bolt.writer import write_bolt

HexBuckets = dict[str, dict[str, str]]
"""Rows by the name of their bucket, with keys and values in hexadecimal."""
NOT_BOOTSTRAPPED: Final = 0
"""The cluster id of data with which a node has never been a member."""
UNKNOWN: Final = None
"""The cluster id of data that lacks its log, because a move was interrupted."""
_SMALL_BUCKETS: Final = ("meta", "auth", "authRoles", "authUsers")
_CRC_BYTES: Final = 4
_FORMAT_LEVEL_AT: Final = 4
"""The index of the format level among the fields of a membership (`raftd.store.meta.membership`)."""
_READ_BYTES: Final = 1 << 20


class SnapshotContents(TypedDict):
    revision: int
    restore_bytes: int
    buckets: HexBuckets


class DataContents(TypedDict):
    cluster_id: int | None
    """May be `NOT_BOOTSTRAPPED` or `UNKNOWN`."""
    has_tables: bool
    written_ms: int
    has_auth: bool
    """This and the next fields are as of the last flush, which a node makes when it stops."""
    revision: int
    auth_revision: int
    users: list[str]


def of_snapshot(path: str) -> SnapshotContents:
    with _open_snapshot(Path(path)) as file:
        meta = dict(file.rows(b"meta"))
        compacted = max(meta.get(key, b"")[:8] for key in (b"scheduledCompactRev", b"finishedCompactRev"))
        newest = compacted

        def versions() -> Iterator[tuple[bytes, bytes]]:
            nonlocal newest
            for row in file.rows(b"key"):
                newest = max(newest, row[0][:8])
                yield row

        needed_bytes = restore_bytes(
            versions(), int.from_bytes(compacted), sum(1 for _ in file.rows(b"lease"))
        )
        buckets = {name: in_hex(file.rows(name.encode())) for name in _SMALL_BUCKETS}
    return SnapshotContents(revision=int.from_bytes(newest) or 1, restore_bytes=needed_bytes, buckets=buckets)


def replace_buckets(path: str, buckets: HexBuckets) -> None:
    """Rewrite a snapshot. The result is the same on every machine."""
    source, target = Path(path), Path(f"{path}.new")
    checked_digest(source)  # the new digest would hide any damage
    with _open_snapshot(source) as file, target.open("w+b") as written:
        rows: dict[bytes, Iterable[tuple[bytes, bytes]]] = {name: file.rows(name) for name in file.buckets()}
        rows |= {name.encode(): sorted(from_hex(bucket).items()) for name, bucket in buckets.items()}
        write_bolt(written, rows)
        written.seek(0)
        written.write(hashlib.file_digest(written, "sha256").digest())
    target.replace(source)


def of_directories(paths: list[str]) -> dict[str, DataContents]:
    """Return the contents of each data directory that can be read, by path. This changes no file, and takes
    no lock."""
    contents_by_path = {}
    for path in paths:
        with suppress(lmdb.Error, OSError, ValueError, TypeError, IndexError):
            cluster_row = _read_row(Path(path, "log.mdb"), b"meta", b"cluster")
            policy_row = _read_row(Path(path, "data.mdb"), b"state", b"policy")
            has_auth, auth_revision, users = (
                msgpack.unpackb(policy_row[:-_CRC_BYTES])[1:4] if policy_row else (False, 0, [])
            )
            state_row = _read_row(Path(path, "data.mdb"), b"state", b"state")
            cluster_id = msgpack.unpackb(msgpack.unpackb(cluster_row)[1])[1] if cluster_row else 0
            contents_by_path[path] = DataContents(
                cluster_id=cluster_id if Path(path, "log.mdb").exists() else UNKNOWN,
                written_ms=int(max(file.stat().st_mtime for file in Path(path).iterdir()) * 1000),
                has_tables=Path(path, "data.mdb").exists(),
                has_auth=has_auth,
                revision=msgpack.unpackb(state_row[:-_CRC_BYTES])[1] if state_row else 0,
                auth_revision=auth_revision,
                users=[user[0] for user in users],
            )
    return contents_by_path


def format_level(path: str) -> int:
    """Return the format level in a data directory, as of its last flush; 0 if it cannot be read."""
    with suppress(lmdb.Error, OSError, ValueError, TypeError, IndexError):
        if members_row := _read_row(Path(path, "data.mdb"), b"state", b"members"):
            membership = msgpack.unpackb(members_row[:-_CRC_BYTES])[2]
        else:
            membership = msgpack.unpackb(_read_row(Path(path, "log.mdb"), b"meta", b"cluster"))[1]
        return int(msgpack.unpackb(membership)[_FORMAT_LEVEL_AT])
    return 0


def in_hex(rows: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    return {key.hex(): value.hex() for key, value in rows}


def from_hex(rows: dict[str, str]) -> dict[bytes, bytes]:
    return {bytes.fromhex(key): bytes.fromhex(value) for key, value in rows.items()}


def checked_digest(path: Path) -> str:
    """Return the digest with which a snapshot ends. Raises NotBolt if it is wrong."""
    digest = hashlib.sha256()
    content_bytes = path.stat().st_size - digest.digest_size
    with path.open("rb") as file:
        for offset in range(0, content_bytes, _READ_BYTES):
            digest.update(file.read(min(_READ_BYTES, content_bytes - offset)))
        if file.read(digest.digest_size) != digest.digest():
            raise NotBolt("its digest does not match")
    return digest.hexdigest()


def _read_row(file: Path, table: bytes, key: bytes) -> Any:
    if not file.exists():
        return None
    with lmdb.open(str(file), subdir=False, readonly=True, lock=False, max_dbs=1) as tables:
        with tables.begin() as view:
            return view.get(key, db=tables.open_db(table, txn=view, create=False))


def _open_snapshot(path: Path) -> BoltFile:
    size_bytes = path.stat().st_size
    return BoltFile(path, size_bytes - size_bytes % PAGE_BYTES)
