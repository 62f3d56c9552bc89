"""An LMDB environment: its options and its tables. The only module that opens a database.

A member has two, each a file of its own with commits of its own: `log.mdb` for what must be on disk before it
is acknowledged (log, term and vote, identity), `data.mdb` for the state machine's tables, which the log can
bring up to date again.

Full durability is not an option that can be turned off: `sync` and `metasync` on, `writemap` off, or the
last commit, and a vote with it, could vanish at a power loss (hazard 59). `lib_version` pins the 0.9 file
format, which the environment variable LMDB_DEFAULT_LIB_VERSION could otherwise flip (hazard 80). Called by
`Store`.
"""

import os
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import lmdb

from raftd.kv.schema.tables import COUNTED
from raftd.shared.process.histogram import Histogram
from raftd.store.errors import Damaged, StoreRefused
from raftd.store.files.address_space import map_size_within
from raftd.store.files.file_size import FileSize
from raftd.store.files.storage_errors import DAMAGE
from raftd.store.limits import (
    DATABASES_PER_MEMORY,
    MAX_READERS,
    MAX_SPARE_READ_TRANSACTIONS,
    MAX_TABLES,
    READERS_CHECK_S,
)
from raftd.store.tables.block_cache import BlockCache

if TYPE_CHECKING:
    from lmdb import _Database, _StatDict

META = "meta"
LOG = "log"

_LIB_VERSION_0_9 = 0


def _bytes_of(found: "_StatDict") -> int:
    """Return the size of a table's pages, given its statistics."""
    return (found["branch_pages"] + found["leaf_pages"] + found["overflow_pages"]) * found["psize"]


class _Timer:
    """A class and not a generator, because it surrounds every write."""

    def __init__(self, environment: "Environment") -> None:
        self._environment = environment

    def __enter__(self) -> None:
        self._environment.commit_began_s = time.monotonic()

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        began_s = self._environment.commit_began_s
        if error is None and began_s is not None:
            self._environment.commits.observe(time.monotonic() - began_s)
            self._environment.commit_began_s = None


class Environment:
    """An open database with a handle for `META` and each of its other tables."""

    def __init__(
        self, directory: Path, file: str, tables: Sequence[str], map_size: int, map_parts: int = 1
    ) -> None:
        """Open or create the database. Its map is smaller if `map_parts` such ones have no addresses.

        Raises `StoreRefused` for a file that was cut short, for one that LMDB cannot open, and for another
        program's database.
        """
        assert len({META, *tables}) == len(tables) + 1 <= MAX_TABLES, tables
        self.path = directory / file
        self.tables = tuple(tables)
        self.commits = Histogram()
        """Duration of commits, their syncs included; for the log also that of writes to its journal."""
        self.commit_began_s: float | None = None
        """A time of the monotonic clock, while a commit is under way."""
        self.timed = _Timer(self)
        """Surrounds everything that makes writes durable."""
        self._writing: lmdb.Transaction[bytes] | None = None
        self._writing_thread = 0
        self._readers_check_due = 0.0
        self._file_size = FileSize(directory, file)
        try:
            self.lmdb = lmdb.open(
                str(self.path),
                map_size=map_size_within(map_size, map_parts),
                subdir=False,
                sync=True,
                metasync=True,
                writemap=False,
                map_async=False,
                mode=0o600,
                max_readers=MAX_READERS,
                max_spare_txns=MAX_SPARE_READ_TRANSACTIONS,
                max_dbs=MAX_TABLES,
                lib_version=_LIB_VERSION_0_9,
            )
        except lmdb.Error as error:
            self._file_size.close()
            refusal = Damaged if isinstance(error, DAMAGE) else StoreRefused
            raise refusal(f"cannot open {self.path}: {error}") from error
        self._file_size.cover((self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"])
        flags = self.lmdb.flags()
        assert flags["sync"], flags
        assert flags["metasync"], flags
        assert not flags["writemap"], flags
        self.handles: Mapping[str, _Database] = {}
        self.blocks: Mapping[str, _Database] = {}
        """For each counted table the one that has its blocks (`raftd.store.tables.row_counts`)."""
        self._block_caches: dict[str, BlockCache] = {}

    def block_cache(self, table: str, commit: int) -> BlockCache:
        """Return the cache for the readers of a commit. Only that of the newest one is kept."""
        cache = self._block_caches.get(table)
        if cache is None or cache.commit < commit:
            cache = self._block_caches[table] = BlockCache(commit)
        return cache if cache.commit == commit else BlockCache(commit)

    def open_tables(self, transaction: "lmdb.Transaction[bytes]") -> None:
        """Open all tables and create missing ones. They last if this write transaction is committed."""
        if transaction.stat()["entries"] and transaction.get(META.encode()) is None:
            if self._file_size.is_noted:
                raise Damaged(f"{self.path} has lost its table {META}")
            raise StoreRefused(f"{self.path} is a database of another program")
        self.handles = {
            table: self.lmdb.open_db(table.encode(), txn=transaction) for table in (META, *self.tables)
        }
        self.blocks = {
            table: self.lmdb.open_db(f"{table}:blocks".encode(), txn=transaction)
            for table in self.tables
            if table in COUNTED
        }

    def nonempty_tables(self, transaction: "lmdb.Transaction[bytes]") -> list[str]:
        """Return the tables that hold anything."""
        return [table for table, handle in self.handles.items() if transaction.stat(handle)["entries"]]

    @property
    def map_bytes(self) -> int:
        """The most that the database can have."""
        return self.lmdb.info()["map_size"]

    def size_bytes(self) -> int:
        """Return how much of its file the database has ever used."""
        return (self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"]

    @property
    def is_in_memory(self) -> bool:
        """True if it is so small that the system keeps what is read of it in memory."""
        memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        return self.size_bytes() * DATABASES_PER_MEMORY < memory_bytes

    def used_bytes(self) -> int:
        """Return the size of the pages that hold tables, as last committed. It falls when rows are
        deleted."""
        with self.lmdb.begin() as transaction:
            tables = [*self.handles.values(), *self.blocks.values()]
            return sum(map(_bytes_of, [transaction.stat(), *map(transaction.stat, tables)]))

    def table_bytes(self, table: str) -> int:
        """Return the size of a table's pages, as the open write transaction sees it."""
        return _bytes_of(self.write_transaction().stat(self.handles[table]))

    def put_meta(self, transaction: "lmdb.Transaction[bytes]", key: bytes, sealed: bytes) -> None:
        transaction.put(key, sealed, db=self.handles[META])

    def get_meta(self, transaction: "lmdb.Transaction[bytes]", key: bytes) -> bytes | None:
        return transaction.get(key, db=self.handles[META])

    def write_transaction(self) -> "lmdb.Transaction[bytes]":
        """Return the open write transaction. If there is none, begin one, which then belongs to this
        thread."""
        if self._writing is None:
            self._writing = self.lmdb.begin(write=True)
            self._writing_thread = threading.get_ident()
        assert threading.get_ident() == self._writing_thread, (
            "a write transaction left its thread (hazard 68)"
        )
        return self._writing

    def commit(self) -> None:
        """Commit the open write transaction, on the thread that began it."""
        transaction = self.write_transaction()
        with self.timed:
            transaction.commit()
        self._writing = None
        self._file_size.note()
        if time.monotonic() >= self._readers_check_due:
            self._readers_check_due = time.monotonic() + READERS_CHECK_S
            self.lmdb.reader_check()

    def abort(self) -> None:
        """Discard the open write transaction, if there is any, on the thread that began it."""
        if self._writing is not None:
            self._writing.abort()
            self._writing = None

    def close(self) -> None:
        self.lmdb.close()
        self._file_size.close()
