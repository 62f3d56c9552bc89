"""Saves a snapshot of a stopped member, with all writes in its log: `python -m
raftd.lifecycle.offline_snapshot DIRECTORY… FILE`. It prints the term and the index of the last entry, which
can be used to compare the copies of several members. `clientctl restore --undo` runs this."""

import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from raftd.backup.snapshot_writer import write_snapshot
from raftd.kv import TABLES, StateMachine
from raftd.kv.schema.migration import link_step, upgrade_step
from raftd.lifecycle.repair import stored_cluster
from raftd.store import DiskFull, Fenced, Store, StoreRefused, WriteTransaction
from raftd.store.bulk_load import rewrite, update


def save(directories: Iterable[Path], file: Path) -> tuple[int, int]:
    """Write the snapshot to `file`. This works on a copy of the member's files beside `file`, so that the
    originals stay as they are. The originals are spread over two directories if a move was interrupted.
    Raises StoreRefused, DiskFull, Fenced or OSError."""
    with TemporaryDirectory(dir=file.parent) as copy:
        for path in (path for directory in directories for path in directory.glob("*") if path.is_file()):
            shutil.copyfile(path, Path(copy, path.name))
        store = Store.open(Path(copy), tables=TABLES)
        try:
            rewrite(store, upgrade_step)
            rewrite(store, link_step)
            position = _apply_log(store) if store.has_log else (0, 0)
            cluster_id = stored_cluster(store).cluster_id if store.has_log else 0
            with store.read() as reader, file.open("w+b") as written:
                write_snapshot(reader, written, cluster_id=cluster_id)
        finally:
            store.abandon()
    return position


def _apply_log(store: Store) -> tuple[int, int]:
    """Apply the whole log, and return the term and index of its last entry. All of the log counts as
    committed, because any entry may have been acknowledged."""
    recovered, state_machine = store.recover(), StateMachine()
    if not (entries := recovered.entries):
        return recovered.base_term, recovered.base_index

    def apply(transaction: WriteTransaction) -> None:
        for entry in entries:
            transaction.begin_entry()
            state_machine.apply(transaction, entry)

    update(store, apply, entries[-1].index)
    return entries[-1].term, entries[-1].index


if __name__ == "__main__":
    *sources, target = map(Path, sys.argv[1:])
    try:
        print(*save(sources, target))
    except (StoreRefused, DiskFull, Fenced, OSError) as refused:
        sys.exit(str(refused))
