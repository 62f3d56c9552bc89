"""An LMDB environment with its options and tables. This is the only module that opens a database.

A member has two environments, which commit independently: `log.mdb` for what must be on disk before it is
acknowledged (log, term, vote, identity), and `data.mdb` for the state machine's tables, which can be caught
up from the log.

Full durability cannot be turned off: without `sync` and `metasync`, or with `writemap`, a power loss could
undo the last commit, and a vote with it. `lib_version` pins the 0.9 file format, which the environment
variable LMDB_DEFAULT_LIB_VERSION could otherwise change.
"""

import fcntl
import os
import struct
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import lmdb

from raftd.kv.schema.tables import COUNTED
from raftd.shared.histogram import Histogram
from raftd.shared.limits import HOUSEKEEPING_S
from raftd.store.errors import Damaged, StoreRefused
from raftd.store.files.address_space import map_size_within
from raftd.store.files.directory import READERS_SUFFIX, refused_on_error, sync_data
from raftd.store.files.disk_usage import NO_SPACE, code_of, disk_full
from raftd.store.files.file_size import FileSize
from raftd.store.limits import MAX_READERS, MAX_SPARE_READ_TRANSACTIONS, MAX_TABLES
from raftd.store.tables.block_cache import BlockCache
from raftd.store.tables.buffered_rows import BufferedRows

if TYPE_CHECKING:
    from lmdb import _Database, _StatDict

META = "meta"
LOG = "log"
CHANGE_BUFFER = "change_buffer"

DAMAGE = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError)

_LIB_VERSION_0_9 = 0
_READERS_FILE_BYTES = 64 * (MAX_READERS + 4)
"""A cache line for each reader, and at most four for the header."""
_STAT_BLOCK_BYTES = 512
# From linux/fs.h.
_FS_IOC_GETFLAGS, _FS_IOC_SETFLAGS, _FS_NOCOW_FL = 0x80086601, 0x40086602, 0x00800000


def _allocate_readers_file(directory: Path, file: str) -> None:
    """Allocate the disk blocks of LMDB's reader table. LMDB would leave the file sparse and write it through
    a memory map, which on a full disk kills the process with SIGBUS. Copy-on-write is turned off for the same
    reason: it needs a new block for each write."""
    with refused_on_error(directory):
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(directory / (file + READERS_SUFFIX), flags, 0o600)
        try:
            _disable_copy_on_write(descriptor)
            # On a full disk, XFS fails the call even if there is nothing to allocate.
            is_allocated = os.fstat(descriptor).st_blocks * _STAT_BLOCK_BYTES >= _READERS_FILE_BYTES
            if hasattr(os, "posix_fallocate") and not is_allocated:
                os.posix_fallocate(descriptor, 0, _READERS_FILE_BYTES)
        except OSError as error:
            if error.errno in NO_SPACE:  # other errors mean that the file system cannot preallocate
                raise
        finally:
            os.close(descriptor)


def _disable_copy_on_write(descriptor: int) -> None:
    """Turn off copy-on-write for a reader table, like `chattr +C`, if its file system has that."""

    def flags() -> int:
        return int(struct.unpack("i", fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(4)))[0])

    with suppress(OSError):
        new_flags = struct.pack("i", flags() | _FS_NOCOW_FL)
        fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, new_flags)
        if not flags() & _FS_NOCOW_FL:
            # Btrfs sets the flag only on an empty file. The lock fails if another process has the database
            # open.
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(descriptor, 0)
            fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, new_flags)


def _bytes_of(statistics: _StatDict) -> int:
    """Return the size of a table's pages, given its statistics."""
    pages = statistics["branch_pages"] + statistics["leaf_pages"] + statistics["overflow_pages"]
    return pages * statistics["psize"]


class _CommitTimer:
    """Times a commit. A class rather than a generator, because it wraps every write."""

    def __init__(self, environment: Environment) -> None:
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
        """Open or create the database, with a smaller map if `map_parts` maps do not fit into the address
        space.

        Raises `StoreRefused` if the file is truncated, cannot be opened by LMDB, or belongs to another
        program, and `DiskFull`.
        """
        all_tables = (META, *tables)
        assert len(set(all_tables)) == len(all_tables) <= MAX_TABLES, tables
        self.path = directory / file
        self.tables = tuple(tables)
        self.commits = Histogram()
        """The durations of LMDB commits, including their syncs; for the log, also those of journal writes."""
        self.commit_began_s: float | None = None
        """When the commit in progress began (monotonic clock)."""
        self.timed = _CommitTimer(self)
        """Wraps every operation that makes writes durable."""
        self._open_write: lmdb.Transaction[bytes] | None = None
        self._open_write_thread = 0
        self._readers_check_due = 0.0
        _allocate_readers_file(directory, file)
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
            if code_of(error) in NO_SPACE:
                raise disk_full(directory, error) from error
            error_class = Damaged if isinstance(error, DAMAGE) else StoreRefused
            raise error_class(f"cannot open {self.path}: {error}") from error
        self._witness = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        """A second descriptor of the file. Linux reports a failed writeback once to each descriptor, so this
        descriptor still reports the error after LMDB's has consumed it."""
        self._file_size.pad_to((self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"])
        flags = self.lmdb.flags()
        assert flags["sync"], flags
        assert flags["metasync"], flags
        assert not flags["writemap"], flags
        self.handles: Mapping[str, _Database] = {}
        self.blocks: Mapping[str, _Database] = {}
        """For each counted table, the table that holds its blocks (`raftd.store.tables.row_counts`)."""
        self._block_caches: dict[str, BlockCache] = {}
        self.buffered: Mapping[str, BufferedRows] = {}
        """The change buffer's rows as of the last commit, for the tables that have any."""
        self._next_buffered: dict[int, Mapping[str, BufferedRows]] = {}
        """The buffered rows of the commit in progress, by its transaction id. Readers may see that commit
        before `commit` returns."""
        self._buffered_lock = threading.Lock()

    def begin_read(self) -> tuple[lmdb.Transaction[bytes], Mapping[str, BufferedRows]]:
        """Return a read transaction, and the buffered rows that belong to it."""
        with self._buffered_lock:
            transaction = self.lmdb.begin()
            return transaction, self._next_buffered.get(transaction.id(), self.buffered)

    def commit_with(self, buffered: Mapping[str, BufferedRows]) -> float:
        """Like `commit`, for a transaction that leaves these rows in the change buffer."""
        self._next_buffered = {self.write_transaction().id(): buffered}
        duration_s = self.commit()
        with self._buffered_lock:
            self.buffered = buffered
        return duration_s

    def block_cache(self, table: str, commit: int) -> BlockCache:
        """Return the cache for readers of the LMDB transaction with this id. Only the newest cache is
        kept."""
        cache = self._block_caches.get(table)
        if cache is None or cache.commit < commit:
            cache = self._block_caches[table] = BlockCache(commit)
        return cache if cache.commit == commit else BlockCache(commit)

    def open_tables(self, transaction: lmdb.Transaction[bytes]) -> None:
        """Open all tables, creating missing ones. They persist if this write transaction is committed."""
        if transaction.stat()["entries"] and transaction.get(META.encode()) is None:
            if self._file_size.is_recorded:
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

    def nonempty_tables(self, transaction: lmdb.Transaction[bytes]) -> list[str]:
        """Return the names of the tables that have rows."""
        return [table for table, handle in self.handles.items() if transaction.stat(handle)["entries"]]

    @property
    def map_bytes(self) -> int:
        """The maximum size of the database."""
        return self.lmdb.info()["map_size"]

    def size_bytes(self) -> int:
        """Return how much of its file the database has ever used."""
        return (self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"]

    def used_bytes(self) -> int:
        """Return the size of the pages in use as of the last commit. It decreases when rows are deleted."""
        with self.lmdb.begin() as transaction:
            tables = [*self.handles.values(), *self.blocks.values()]
            return sum(map(_bytes_of, [transaction.stat(), *map(transaction.stat, tables)]))

    def table_bytes(self, table: str) -> int:
        """Return the size of a table's pages, as the open write transaction sees it."""
        return _bytes_of(self.write_transaction().stat(self.handles[table]))

    def put_meta(self, transaction: lmdb.Transaction[bytes], key: bytes, sealed: bytes) -> None:
        transaction.put(key, sealed, db=self.handles[META])

    def get_meta(self, transaction: lmdb.Transaction[bytes], key: bytes) -> bytes | None:
        return transaction.get(key, db=self.handles[META])

    def write_transaction(self) -> lmdb.Transaction[bytes]:
        """Return the open write transaction, or begin one, which then belongs to this thread."""
        if self._open_write is None:
            self._open_write = self.lmdb.begin(write=True)
            self._open_write_thread = threading.get_ident()
        assert threading.get_ident() == self._open_write_thread, "a write transaction left its thread"
        return self._open_write

    def commit(self) -> float:
        """Commit the open write transaction, on the thread that began it. Return how many seconds it took."""
        transaction = self.write_transaction()
        began_s = time.monotonic()
        with self.timed:
            transaction.commit()
        duration_s = time.monotonic() - began_s
        self._open_write = None
        self._file_size.record_length()
        if time.monotonic() >= self._readers_check_due:
            self._readers_check_due = time.monotonic() + HOUSEKEEPING_S
            self.lmdb.reader_check()
        return duration_s

    def check_durable(self) -> None:
        """After an error, check that the page cache shows only what the disk has. Raises OSError if a sync of
        the file has failed, and lmdb.Error if writing a meta page has failed."""
        sync_data(self._witness)
        self.lmdb.begin().abort()

    def abort(self) -> None:
        """Abort the open write transaction, if any. Call this on the thread that began it."""
        if self._open_write is not None:
            self._open_write.abort()
            self._open_write = None

    def close(self) -> None:
        self.lmdb.close()
        os.close(self._witness)
        self._file_size.close()
