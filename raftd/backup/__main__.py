"""Restores a snapshot into a data directory, offline: `python -m raftd.backup SNAPSHOT DIRECTORY
[--skip-hash-check] [--bump-revision N] [--initial-cluster NAME=URL,…]`. `clientctl snapshot restore` runs
this."""

import argparse
import gc
import sys
from pathlib import Path

from raftd.backup.restore import fill_from, record_members
from raftd.kv import TABLES
from raftd.store import DiskFull, Fenced, Store, StoreRefused


def main(
    snapshot: Path,
    directory: Path,
    *,
    has_digest: bool = True,
    bump_revision: int | None = None,
    initial_cluster: str = "",
) -> None:
    """Fill the data directory. Raises StoreRefused, DiskFull or Fenced."""
    store = Store.open(directory, tables=TABLES)
    try:
        if store.identity.cluster_id is not None:
            raise StoreRefused(
                f"data directory {directory} already contains a member's data: use an empty directory"
            )
        fill_from(store, snapshot, has_digest=has_digest, bump_revision=bump_revision)
        record_members(store, initial_cluster)
    except BaseException:
        store.abandon()
        raise
    store.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m raftd.backup")
    parser.add_argument("snapshot", type=Path)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--skip-hash-check", action="store_true")
    parser.add_argument("--bump-revision", type=int)
    parser.add_argument("--initial-cluster", default="")
    arguments = parser.parse_args()
    # Keep the garbage collector from scanning all imported modules, during the restore and at exit.
    gc.freeze()
    try:
        main(
            arguments.snapshot,
            arguments.directory,
            has_digest=not arguments.skip_hash_check,
            bump_revision=arguments.bump_revision,
            initial_cluster=arguments.initial_cluster,
        )
    except (StoreRefused, DiskFull, Fenced) as refused:
        sys.exit(str(refused))
