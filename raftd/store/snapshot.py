"""Snapshots of the tables, for members that are too far behind to catch up from the log.

A snapshot is a copy of the sender's `data.mdb`, made by LMDB from one read transaction. The receiver verifies
it, writes its own member id into it and stages it; the next start installs it in place of the old tables. A
crash at any point leaves either the old state or the new one.
"""

import os
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path

import google_crc32c
import lmdb

from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.store.errors import CorruptRecord, StoreRefused
from raftd.store.files.directory import (
    DATA_FILE,
    READERS_SUFFIX,
    SIZE_SUFFIX,
    SNAPSHOT_FILE,
    SNAPSHOT_PART_FILE,
    refused_on_error,
    sync_directory,
)
from raftd.store.files.disk_usage import LMDB_NO_SPACE, code_of, disk_full
from raftd.store.files.environment import Environment
from raftd.store.limits import CRC_CHUNK_BYTES, MAP_SIZE_BYTES, ROWS_PER_CALL
from raftd.store.meta.persistent_state import (
    SNAPSHOT_KEY,
    STATE_KEY,
    applied_index_of,
    read_state,
    sealed_snapshot,
)
from raftd.store.salvage import member_id_in, member_id_of
from raftd.store.tables.checksum import HASH_MODULUS, TableChecksum
from raftd.store.tables.row_encoding import checked_crcs, columns

log = get_logger()

_SIDECAR_SUFFIXES = (READERS_SUFFIX, SIZE_SUFFIX)


def copy_tables(environment: Environment, descriptor: int) -> int:
    """Write a compacted copy of the tables to a file or pipe. Return its applied index."""
    with environment.lmdb.begin() as transaction:
        applied_index = applied_index_of(environment.get_meta(transaction, STATE_KEY))
        environment.lmdb.copyfd(descriptor, compact=True, txn=transaction)
    return applied_index


def crc_of_file(path: Path, checkpoint: Callable[[], None] = lambda: None) -> int:
    """Return the CRC-32C of a file's content. `checkpoint` is called between blocks, and may raise."""
    crc = 0
    with path.open("rb") as file:
        while data := file.read(CRC_CHUNK_BYTES):
            checkpoint()
            crc = google_crc32c.extend(crc, data)
    return crc


def stage_snapshot(
    directory: Path,
    tables: Sequence[str],
    member_id: int,
    index: int,
    term: int,
    crc: int,
    fits_log: Callable[[], bool] = lambda: True,
    checkpoint: Callable[[], None] = lambda: None,
) -> None:
    """Verify the copy in `SNAPSHOT_PART_FILE`, which ends at the entry (`index`, `term`), and stage it for
    the next start to install.

    `fits_log` returns False if the log has been trimmed beyond that entry. `checkpoint` is called regularly
    and may raise to abort. Raises `StoreRefused` (including `CorruptRecord`), `DiskFull` or OSError;
    the caller must then call `discard_part`.
    """
    part = directory / SNAPSHOT_PART_FILE
    if crc_of_file(part, checkpoint) != crc:  # LMDB would crash on a file that lacks pages
        raise StoreRefused("the snapshot's checksum does not match")
    copy = Environment(directory, SNAPSHOT_PART_FILE, tables, MAP_SIZE_BYTES)
    try:
        transaction = copy.write_transaction()
        copy.open_tables(transaction)
        state = read_state(copy.get_meta(transaction, STATE_KEY), tables)
        if state.applied_index != index:
            raise StoreRefused(f"the snapshot goes up to entry {state.applied_index}, not {index}")
        for table in tables:
            _check_table(copy, transaction, table, state.checksums[table], checkpoint)
        state.member_id = member_id
        copy.put_meta(transaction, STATE_KEY, state.sealed())
        copy.put_meta(transaction, SNAPSHOT_KEY, sealed_snapshot(index, term))
        copy.commit()
    except lmdb.Error as error:
        # Even a failed sync is harmless here, because the file is discarded.
        if code_of(error) in LMDB_NO_SPACE:
            raise disk_full(directory.resolve(), error) from error
        raise StoreRefused(f"the snapshot cannot be used: {error}") from error
    finally:
        copy.abort()
        copy.close()
        _remove(part, *_SIDECAR_SUFFIXES)
    if not fits_log():
        raise StoreRefused("this node is already ahead of the snapshot")
    part.rename(directory / SNAPSHOT_FILE)
    sync_directory(directory)


def _check_table(
    copy: Environment,
    transaction: lmdb.Transaction[bytes],
    table: str,
    expected: TableChecksum,
    checkpoint: Callable[[], None],
) -> None:
    found = TableChecksum()
    with transaction.cursor(copy.handles[table]) as cursor:
        rows = cursor.iternext()
        while part := list(islice(rows, ROWS_PER_CALL)):
            checkpoint()
            crcs = checked_crcs(table, *columns(part))
            found.keys += len(crcs)
            found.hash += sum(crcs)
    if (found.keys, found.hash % HASH_MODULUS) != (expected.keys, expected.hash % HASH_MODULUS):
        raise CorruptRecord(table, "", f"{found.keys} records do not match the {expected.keys} expected")


def discard_part(directory: Path) -> None:
    """Delete a copy that has not been staged, to return its space."""
    _remove(directory / SNAPSHOT_PART_FILE, "", *_SIDECAR_SUFFIXES)


def is_ready(directory: Path) -> bool:
    """True if a snapshot is staged for the next start."""
    return file_exists(directory / SNAPSHOT_FILE)


def install_staged(directory: Path) -> None:
    """Replace the tables by the staged snapshot, if there is one. No database may be open. The log is
    adjusted later, when it is loaded."""
    with refused_on_error(directory):
        discard_part(directory)  # left over from a crash
        ready, tables = directory / SNAPSHOT_FILE, directory / DATA_FILE
        if not file_exists(ready):
            return
        if not _is_for_this_member(directory):
            log.warning("discarding a staged snapshot that belongs to another member", file=str(ready))
            ready.unlink()
            return
        # The old file's lock and size files would be wrong for the new one, so remove them first.
        _remove(tables, *_SIDECAR_SUFFIXES)
        sync_directory(directory)
        os.replace(ready, tables)
        sync_directory(directory)


def _is_for_this_member(directory: Path) -> bool:
    """False if the snapshot was staged by a node that had another directory open at this path."""
    staged_for = member_id_in(directory, SNAPSHOT_FILE, STATE_KEY)
    _remove(directory / SNAPSHOT_FILE, *_SIDECAR_SUFFIXES)
    return staged_for is None or member_id_of(directory) in (None, staged_for)


def _remove(file: Path, *suffixes: str) -> None:
    for suffix in suffixes:
        file.with_name(file.name + suffix).unlink(missing_ok=True)
