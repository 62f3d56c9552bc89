"""Writes to the tables while there is no `Writer`: restoring a backup, beginning a new lineage, and migrating
data of an earlier release. All functions may raise `StoreRefused`, `DiskFull` or `Fenced`."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from raftd.store.files.directory import FIRST_START_FILE, mark_directory, unmark_directory
from raftd.store.store import Store
from raftd.store.tables.immutable_memtable import ImmutableMemtable, TableChanges
from raftd.store.tables.write_transaction import WriteTransaction


def fill(store: Store, rows: Iterable[Mapping[str, dict[bytes, Any]]]) -> None:
    """Insert rows, grouped by table, into the empty tables of a new directory. If this is interrupted, the
    store cannot be used any more, and the next start finds the directory empty."""
    mark_directory(store.files, FIRST_START_FILE)
    try:
        with store.storage_errors, store.change_buffer.suspended():
            for tables in rows:
                store.write({table: ImmutableMemtable(new, {}, {}) for table, new in tables.items()})
                # Flush each batch, because LMDB keeps a transaction's pages in memory.
                store.flush(store.state.applied_index)
    except BaseException:
        store.abort()
        raise
    unmark_directory(store.files, FIRST_START_FILE)


def rewrite(store: Store, step: Callable[[WriteTransaction], int]) -> int:
    """Call `step` and flush its changes, until it returns 0. Return the sum of its results."""
    total = 0
    transaction = store.begin_write()
    try:
        with store.storage_errors, store.change_buffer.suspended():
            while rewritten := step(transaction):
                total += rewritten
                _flush(store, transaction)
            if transaction.changes:
                _flush(store, transaction)
    finally:
        transaction.close()
    return total


def update(store: Store, change: Callable[[WriteTransaction], object], applied_index: int = 0) -> None:
    """Call `change`, and flush its changes atomically. If `change` applies log entries, `applied_index` is
    the last of them."""
    transaction = store.begin_write()
    parts: list[TableChanges] = []
    transaction.hand_over = parts.append
    try:
        with store.storage_errors, store.change_buffer.suspended():
            change(transaction)
            for part in parts:
                store.write(part)
            store.write(transaction.freeze())
            store.flush(applied_index or store.state.applied_index)
    except BaseException:
        store.abort()
        raise
    finally:
        transaction.close()


def _flush(store: Store, transaction: WriteTransaction) -> None:
    changes = transaction.freeze()
    store.write(changes)
    store.flush(store.state.applied_index)
    transaction.mark_flushed([changes])
