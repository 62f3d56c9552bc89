"""Reads what a closed, possibly damaged data directory still says about its member, and moves the data aside
or schedules it to be wiped."""

from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import lmdb

from raftd.shared.existence import file_exists
from raftd.store.errors import StoreRefused
from raftd.store.files.directory import (
    DATA_FILE,
    FIRST_START_FILE,
    JOURNAL_FILE,
    LOG_FILE,
    refused_on_error,
    sync_directory,
)
from raftd.store.files.environment import META, Environment
from raftd.store.limits import MAP_SIZE_BYTES
from raftd.store.meta.membership import ClusterIdentity
from raftd.store.meta.persistent_state import CLUSTER_KEY, IDENTITY_KEY, STATE_KEY, read_cluster
from raftd.store.meta.records import unseal
from raftd.store.tables.row_encoding import decode_row


def member_id_of(directory: Path) -> int | None:
    """Return the id of the directory's member, if either database still has it."""
    return member_id_in(directory, LOG_FILE, IDENTITY_KEY) or member_id_in(directory, DATA_FILE, STATE_KEY)


def member_id_in(directory: Path, file: str, key: bytes) -> int | None:
    """Return the member id in the first field of the `meta` record `key` in a database file; None if the
    record is unreadable."""
    with suppress(StoreRefused):
        # Both the identity record and the state record have three fields.
        member_id: int = unseal(key, _record(directory, file, META, key), 3)[0]
        return member_id
    return None


def row_of(directory: Path, table: str, key: bytes) -> Any:
    """Return a row of the state machine's tables; None if it is absent or unreadable."""
    with suppress(StoreRefused):
        return decode_row(table, key, _record(directory, DATA_FILE, table, key) or b"")
    return None


def first_cluster_of(directory: Path) -> ClusterIdentity | None:
    """Return the membership with which the directory was initialized; None if it is unreadable."""
    with suppress(StoreRefused):
        return read_cluster(_record(directory, LOG_FILE, META, CLUSTER_KEY))
    return None


def _record(directory: Path, file: str, table: str, key: bytes) -> bytes | None:
    if file_exists(directory / file):
        with (
            suppress(StoreRefused, lmdb.Error),
            closing(Environment(directory, file, (), MAP_SIZE_BYTES)) as environment,
            environment.lmdb.begin() as transaction,
        ):
            handle = environment.lmdb.open_db(table.encode(), txn=transaction, create=False)
            return transaction.get(key, db=handle)
    return None


def set_aside(directory: Path, name: str) -> bool:
    """Move the databases into a new subdirectory. Return False if there are none. Raises StoreRefused."""
    with refused_on_error(directory):
        files = [file for file in (DATA_FILE, LOG_FILE, JOURNAL_FILE) if file_exists(directory / file)]
        if files:
            (directory / name).mkdir(mode=0o700, exist_ok=True)
            for file in files:
                (directory / file).rename(directory / name / file)
            sync_directory(directory / name)
            sync_directory(directory)
    return bool(files)


def schedule_wipe(directory: Path) -> None:
    """Make the next start delete all data and begin with an empty directory."""
    (directory / FIRST_START_FILE).touch(mode=0o600)
    sync_directory(directory)
