"""Restores a snapshot into a new data directory."""

from pathlib import Path

from raftd.backup.snapshot_reader import (
    RESTORED_KEY,
    NotRestorable,
    bumped_digest,
    checked_digest,
    restored_rows,
)
from raftd.kv.schema.metadata import STATE
from raftd.shared.log import get_logger
from raftd.snapshots.compact_copy import missing_bytes
from raftd.store import Store, StoreRefused
from raftd.store.bulk_load import fill

log = get_logger()


def restore(store: Store, path: Path, bump_revision: int = 0) -> None:
    """Fill the tables from the snapshot, unless this member has data already. Raises StoreRefused."""
    if store.identity.cluster_id is not None:
        log.warning("--restore has no effect: this member has data already", snapshot=str(path))
    elif fill_from(store, path, bump_revision=bump_revision):
        log.info("restored", snapshot=str(path))


def fill_from(store: Store, path: Path, *, has_digest: bool = True, bump_revision: int = 0) -> bool:
    """Restore a snapshot into the tables of a member that has no cluster yet. Return False if it was restored
    before. With `has_digest` False, the file's digest is not checked; for `bump_revision` see
    `restored_rows`. Raises StoreRefused."""
    try:
        digest = bumped_digest(checked_digest(path, is_stored=has_digest), bump_revision)
        with store.read() as reader:
            present = reader.get(STATE, RESTORED_KEY)
        if present == digest:
            return False  # restored earlier, and still waiting for the other members
        if present is not None:
            raise StoreRefused(
                f"data directory {store.directory} was restored from a snapshot other than {path}, or with "
                "another --bump-revision: begin with an empty directory"
            )
        if missing := missing_bytes(store, 2 * path.stat().st_size):
            needed = f"{(missing >> 20) + 1} MiB more of free disk space"
            raise StoreRefused(f"{store.directory}: {path} needs {needed}")
        fill(store, restored_rows(path, digest, bump_revision))
    except NotRestorable as refused:
        raise StoreRefused(str(refused)) from None
    return True


def restored_from(store: Store) -> str:
    """Return a label for the snapshot that this member was restored from; empty if there was none."""
    with store.read() as reader:
        digest = reader.get(STATE, RESTORED_KEY)
    return "" if digest is None else f" restored from {digest.hex()[:16]}"
