"""Restores a snapshot into a new data directory."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftd.backup.snapshot_reader import (
    RESTORED_KEY,
    NotRestorable,
    bumped_digest,
    checked_digest,
    content_digest,
    is_of_etcd,
    lineage_of,
    needed_bytes,
    restored_rows,
    stored_digest,
)
from raftd.kv.schema.metadata import STATE
from raftd.shared.bolt.restore_space import GROWTH_MAX
from raftd.shared.existence import file_exists
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.log import get_logger
from raftd.snapshots.disk_space import missing_bytes
from raftd.store import DiskFull, Store, StoreRefused
from raftd.store.bulk_load import fill
from raftd.store.files.directory import (
    FORMER_MEMBER_FILE,
    NO_DATA_FILE,
    RESTORED_FROM_FILE,
    RESTORED_MEMBERS_FILE,
    refused_on_error,
    sync_directory,
    sync_file,
    unmark_directory,
)
from raftd.store.files.etcd_directory import (
    ETCD_DATABASE,
    ETCD_DIRECTORY,
    IMPORTED_DIRECTORY,
    restored_members,
)

log = get_logger()

_ETCD_DEFAULT_PEER_URL: Final = "http://localhost:2380"
"""The peer URL that etcd's tools give to a single member when the user specifies none."""


def restore(store: Store, path: Path, bump_revision: int | None = None, lineage_id: int = 0) -> None:
    """Fill the tables from the snapshot, unless that was done at an earlier start.

    `lineage_id` is the lineage of the member's existing data, if any. Raises StoreRefused if the snapshot
    cannot be restored, or if the member has data that did not come from this snapshot.
    """
    if store.identity.cluster_id is None:
        if fill_from(store, path, bump_revision=bump_revision):
            log.info("restored", snapshot=str(path))
    elif _was_restored(store, path, bump_revision, lineage_id):
        log.warning(
            "--restore has no effect: it was already applied when this node first started", snapshot=str(path)
        )
    elif not store.has_log:  # the check is repeated once the member has received its data
        log.warning("--restore has no effect: this member gets its data from its cluster", snapshot=str(path))
    else:
        raise StoreRefused(
            f"data directory {store.directory} already contains data that was not restored from {path}: to "
            "restore that file, move the directory aside on every member; to keep the data, remove --restore"
        )


def _was_restored(store: Store, path: Path, bump_revision: int | None, lineage_id: int) -> bool:
    """True if --restore is left over from the restore that produced this member's data. Since then, the file
    may have been deleted, or replaced by a newer snapshot of this cluster."""
    known_digest, known_path = recorded_source(store)
    try:
        digest = stored_digest(path)
    except OSError:  # release 0.3.0 did not record the path
        return known_path == bytes(path.absolute()) if known_path else bool(restored_from(store))
    if known_digest == digest.hex().encode():
        return True
    if known_path == bytes(path.absolute()) and lineage_of(path) == lineage_id:
        return True
    with store.read() as reader:
        restored_digest = reader.get(STATE, RESTORED_KEY)
    return restored_digest in (
        bumped_digest(digest, bump) for bump in (bump_revision or 0, 0, BUMP_REVISION_AUTO)
    )


class Source(NamedTuple):
    """The snapshot file that a directory was restored from. A field is empty if its value is unknown."""

    hex_digest: bytes
    path: bytes


def recorded_source(store: Store) -> Source:
    """Return the snapshot file that `record_source` has recorded. Raises StoreRefused."""
    with refused_on_error(store.directory):
        file = store.files / RESTORED_FROM_FILE
        hex_digest, _, path = (file.read_bytes() if file_exists(file) else b"").partition(b" ")
    return Source(hex_digest, path)


def record_source(store: Store, digest: bytes, path: Path) -> None:
    """Record which snapshot file the directory was restored from. Raises StoreRefused."""
    _write(store, RESTORED_FROM_FILE, b"%b %b" % (digest.hex().encode(), bytes(path.absolute())))


def import_etcd_restore(store: Store) -> None:
    """Fill the tables from what `etcdutl snapshot restore` has written into the data directory, if anything.
    Raises StoreRefused."""
    member = store.files / ETCD_DIRECTORY
    if not file_exists(member):
        return
    if store.identity.cluster_id is not None:
        raise StoreRefused(
            f"data directory {store.directory} contains both a member's data and a snapshot restored by "
            f"etcd's tools: restore into an empty directory, or remove {ETCD_DIRECTORY} to keep the "
            "member's data"
        )
    try:
        with refused_on_error(store.directory):
            members = restored_members(member)
    except ValueError as error:
        raise StoreRefused(
            f"{store.directory / ETCD_DIRECTORY} is damaged: {error}; restore it again"
        ) from None
    # Each member's database file was written separately, so the files may differ even though their data is
    # the same. That is why the digest covers only the data.
    _fill(store, member / ETCD_DATABASE, content_digest, 0)
    record_members(store, ",".join(f"{name}={url}" for name, url in members))
    with refused_on_error(store.directory):
        member.rename(store.files / IMPORTED_DIRECTORY)
        sync_directory(store.files)
    log.info("restored", snapshot=str(store.directory / IMPORTED_DIRECTORY), advice="it may now be deleted")


def record_members(store: Store, initial_cluster: str) -> None:
    """Record the member list that was passed to the restore. The node will then bootstrap a cluster with
    these members, even if the directory once belonged to another cluster. Raises StoreRefused."""
    is_default = initial_cluster.partition("=")[2] == _ETCD_DEFAULT_PEER_URL
    _write(store, RESTORED_MEMBERS_FILE, b"" if is_default else initial_cluster.encode())
    unmark_directory(store.files, FORMER_MEMBER_FILE)


def _write(store: Store, name: str, content: bytes) -> None:
    with refused_on_error(store.directory):
        with open(store.files / name, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
        sync_directory(store.files)


def fill_from(store: Store, path: Path, *, has_digest: bool = True, bump_revision: int | None = None) -> bool:
    """Restore a snapshot into the tables of a member that has no cluster yet. Return False if the snapshot
    was already restored.

    If `has_digest` is False, the file's digest is not checked. For `bump_revision`, see `restored_rows`; None
    means `auto` for a snapshot of raftd, and no bump for a snapshot of etcd. Raises StoreRefused or DiskFull.
    """
    return _fill(store, path, partial(checked_digest, is_stored=has_digest), bump_revision)


def _fill(store: Store, path: Path, digest_of: Callable[[Path], bytes], bump_revision: int | None) -> bool:
    try:
        file_digest = digest_of(path)
        # A migration from etcd needs no bump: it loses no revision, and is verified by comparing hashes.
        if bump_revision is None:
            bump_revision = 0 if is_of_etcd(path) else BUMP_REVISION_AUTO
        digest = bumped_digest(file_digest, bump_revision)
        with store.read() as reader:
            restored_digest = reader.get(STATE, RESTORED_KEY)
        if restored_digest == digest:
            return False  # restored earlier, and still waiting for the other members
        if restored_digest is not None:
            raise StoreRefused(
                f"data directory {store.directory} was restored from a snapshot other than {path}, or with "
                "a different --bump-revision: start with an empty directory"
            )
        # If there is plenty of space, skip the exact estimate, which takes a pass over the file.
        has_plenty_of_space = not missing_bytes(store, GROWTH_MAX * path.stat().st_size)
        if not has_plenty_of_space and (missing := missing_bytes(store, needed_bytes(path))):
            needed = f"{(missing >> 20) + 1} MiB more free disk space"
            raise DiskFull(f"{store.directory}: {path} needs {needed}")
        unmark_directory(store.files, NO_DATA_FILE)
        fill(store, restored_rows(path, digest, bump_revision, store.files))
        record_source(store, file_digest, path)
    except NotRestorable as refused:
        raise StoreRefused(str(refused)) from None
    return True


def restored_from(store: Store) -> str:
    """Return a label for the snapshot that this member was restored from; empty if there was none."""
    with store.read() as reader:
        digest = reader.get(STATE, RESTORED_KEY)
    return "" if digest is None else f" restored from {digest.hex()[:16]}"
