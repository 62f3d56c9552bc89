"""Reads the member id from a damaged data directory, and schedules the directory to be wiped."""

from contextlib import closing, suppress
from pathlib import Path

import lmdb

from raftd.store.errors import StoreRefused
from raftd.store.files.directory import DATA_FILE, FIRST_START_FILE, LOG_FILE, sync_directory
from raftd.store.files.environment import META, Environment
from raftd.store.limits import MAP_SIZE_BYTES
from raftd.store.meta.persistent_state import IDENTITY_KEY, STATE_KEY
from raftd.store.meta.records import unseal


def member_id_of(directory: Path) -> int | None:
    """Return the id of the directory's member, if either database still has it. The store must be closed."""
    for file, key in ((LOG_FILE, IDENTITY_KEY), (DATA_FILE, STATE_KEY)):
        if (directory / file).exists():
            with (
                suppress(StoreRefused, lmdb.Error),
                closing(Environment(directory, file, (), MAP_SIZE_BYTES)) as environment,
                environment.lmdb.begin() as transaction,
            ):
                meta = environment.lmdb.open_db(META.encode(), txn=transaction, create=False)
                member_id: int = unseal(key, transaction.get(key, db=meta), 3)[0]
                return member_id
    return None


def schedule_wipe(directory: Path) -> None:
    """Make the next start delete all data and begin with an empty directory."""
    (directory / FIRST_START_FILE).touch(mode=0o600)
    sync_directory(directory)
