"""A member's data directory: its identity, term and vote, log, and the state machine's tables.

There are two LMDB environments. `log.mdb` holds the log, the vote and the log position. Its journal makes
them durable atomically, and nothing is acknowledged before that. `data.mdb` holds the tables and the applied
index, which a flush stores atomically. The flush may lag, because the log can be replayed, but it never
includes an entry that the log does not have on disk. After `bootstrap`, only `raftd.store.writer` writes.
Every call blocks, so use a worker thread.
"""

import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Self

import lmdb

from raftd.core.messages import Entry, EntryKind, HardState
from raftd.shared import budgets
from raftd.shared.bulk import yield_gil
from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.store.errors import CorruptRecord, DiskFull, StoreRefused
from raftd.store.files.directory import (
    DATA_FILE,
    LOG_FILE,
    DirectoryLock,
    begin_first_start,
    empty,
    end_first_start,
    refused_on_error,
    sync_directory,
)
from raftd.store.files.disk_usage import Space
from raftd.store.files.environment import CHANGE_BUFFER, LOG, META, Environment
from raftd.store.files.fence import FenceMark, runtime_directory
from raftd.store.files.pacing import Pacing
from raftd.store.files.pinned_directory import PinnedDirectory
from raftd.store.files.read_ahead import ReadAhead
from raftd.store.files.storage_errors import StorageErrors
from raftd.store.limits import (
    DATA_MAP_PARTS,
    KEPT_ENTRIES,
    LOG_MAP_PARTS,
    MAP_SIZE_BYTES,
    MAP_USED_SHARE,
    MAX_UNFLUSHED_BYTES,
    SHARED_PAGE_BYTES,
    TRIM_BATCH_ENTRIES,
    UNJOURNALED_BYTES,
)
from raftd.store.log.entries import (
    POSITION_KEY,
    LogPosition,
    append_entries,
    load_entries,
    read_entries,
    read_position,
    reset_to_snapshot,
    trim_entries,
)
from raftd.store.log.journal import Journal
from raftd.store.log.journaled_database import Changes, JournaledEnvironment
from raftd.store.log.trimming import Trimming
from raftd.store.meta.membership import ClusterIdentity, Member, encode_membership
from raftd.store.meta.persistent_state import (
    CLUSTER_KEY,
    HARD_STATE_KEY,
    IDENTITY_KEY,
    SNAPSHOT_KEY,
    STATE_KEY,
    DirectoryIdentity,
    empty_state,
    read_cluster,
    read_hard_state,
    read_identity,
    read_snapshot,
    read_state,
    sealed_cluster,
    sealed_hard_state,
    sealed_identity,
)
from raftd.store.snapshot import install_staged
from raftd.store.tables.change_buffer import ChangeBuffer
from raftd.store.tables.immutable_memtable import ImmutableMemtable, TableChanges
from raftd.store.tables.row_counts import Blocks
from raftd.store.tables.transaction import ReadTransaction
from raftd.store.tables.write_transaction import WriteTransaction

BOOTSTRAP_INDEX = 1
BOOTSTRAP_TERM = 1
_MEMBER_ID_MAX = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state found at startup. `entries` are those after `base_index`, which is the applied index; only
    the current leader can say which of them are committed."""

    hard_state: HardState
    base_index: int
    base_term: int
    entries: list[Entry]
    applied_index: int
    cluster: ClusterIdentity

    @property
    def members(self) -> tuple[Member, ...]:
        return self.cluster.members


class Store:
    """An open data directory. Create it with `Store.open`; as a context manager it closes itself.

    `position` is the state of the log and is owned by the log thread. `state` describes `data.mdb` as of the
    end of the flush in progress, and is owned by the flush thread. Until there is a `Writer`, both are owned
    by the thread that opened the directory.
    """

    def __init__(
        self,
        pinned: PinnedDirectory,
        lock: DirectoryLock,
        mark: FenceMark,
        log: Environment,
        journal: Journal,
        data: Environment,
        kept_entries: int,
        max_unflushed_bytes: int,
    ) -> None:
        self.directory = pinned.path
        """The directory's name, for messages."""
        self.files = pinned.files
        """The path for all access to the directory's files (`PinnedDirectory`)."""
        self._pinned = pinned
        self.log = log
        self._log_writes = JournaledEnvironment(log, journal)
        self.data = data
        self.identity = DirectoryIdentity(0)
        self.position = LogPosition()
        self.state = empty_state(0, data.tables)
        self.trimming = Trimming(kept_entries)
        self.max_unflushed_bytes = min(max_unflushed_bytes, MAX_UNFLUSHED_BYTES)
        self.pacing = Pacing()
        self._blocks: dict[str, Blocks] = {}
        """The row counts of the counted tables; owned by the flush thread."""
        self.change_buffer = ChangeBuffer(data, self._write_in_place)
        self._read_ahead = ReadAhead(data.path)
        self._lock = lock
        self._is_new = False
        """True if the directory was empty before this start, so no other node knows this member."""
        self.storage_errors = StorageErrors(pinned.path, mark, (log, data))
        """Wraps every use of the disk; the first error, other than a lack of space, fences the store."""

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        tables: Sequence[str],
        map_size: int = MAP_SIZE_BYTES,
        runtime: Path | None = None,
        kept_entries: int = KEPT_ENTRIES,
        max_unflushed_bytes: int = MAX_UNFLUSHED_BYTES,
    ) -> Self:
        """Open the directory, initializing it with a new identity if it is empty.

        `tables` are the state machine's tables. `runtime` is the fallback location for the fence mark. Raises
        `StoreRefused` (including `CorruptRecord`), `DiskFull`, `Fenced` or `DirectoryReplaced`.
        """
        with ExitStack() as cleanup:
            pinned = PinnedDirectory(Path(directory))
            cleanup.callback(pinned.close)
            directory = pinned.path
            lock = DirectoryLock(directory)
            cleanup.callback(lock.release)
            mark = FenceMark(directory, runtime or runtime_directory())
            with refused_on_error(directory):
                mark.check()
            begin_first_start(directory)
            is_new = not file_exists(directory / LOG_FILE)
            pinned.check()
            install_staged(directory)
            log = Environment(directory, LOG_FILE, (LOG,), map_size, LOG_MAP_PARTS)
            cleanup.callback(log.close)
            journal = Journal(directory)
            cleanup.callback(journal.close)
            data = Environment(directory, DATA_FILE, (*tables, CHANGE_BUFFER), map_size, DATA_MAP_PARTS)
            cleanup.callback(data.close)
            store = cls(pinned, lock, mark, log, journal, data, kept_entries, max_unflushed_bytes)
            store._is_new = is_new
            pinned.check()  # otherwise the two databases might be from different directories
            store._load()
            end_first_start(directory)
            cleanup.pop_all()
        return store

    def close(self) -> None:
        """Close the databases and release the lock. The writer and all read transactions must have ended."""
        self.data.close()
        self._log_writes.close()
        self._lock.release()
        self._pinned.close()

    def abandon(self) -> None:
        """Close after a start that failed before any other node learned of this member. If the directory was
        empty before, empty it again."""
        self.data.close()
        self._log_writes.close()
        if self._is_new:
            empty(self.files)
        self._lock.release()
        self._pinned.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def claim(self, name: str, token: str) -> None:
        """Assign an unused directory to the member `name` of the cluster with this `token`, or check that it
        already belongs to that member. Raises `StoreRefused`."""
        new_identity = replace(self.identity, name=name, token=token)
        if self.identity.cluster_id is None and new_identity != self.identity:
            with self.storage_errors, self._log_writes.write_and_commit() as changes:
                changes.put(META, IDENTITY_KEY, sealed_identity(new_identity))
            self.identity = new_identity
        if self.identity.name != name:
            raise StoreRefused(
                f"data directory {self.directory} belongs to node {self.identity.name!r}, not to {name!r}"
            )
        if self.identity.token != token:
            raise StoreRefused(
                f"data directory {self.directory} belongs to a cluster formed with --initial-cluster-token "
                f"{self.identity.token!r}, not {token!r}"
            )

    def require_cluster(self, cluster_id: int) -> None:
        """Raise `StoreRefused` if the directory belongs to another cluster. A new directory passes."""
        if self.identity.cluster_id not in (None, cluster_id):
            raise StoreRefused(
                f"data directory {self.directory} belongs to cluster {self.identity.cluster_id:x}, "
                f"not to {cluster_id:x}"
            )

    def bootstrap(self, cluster: ClusterIdentity) -> None:
        """Atomically make this directory a member of a new cluster, without a vote. The membership entry at
        index 1, term 1 names the same members everywhere, and counts as applied. Idempotent for the same
        cluster."""
        self.require_cluster(cluster.cluster_id)
        if self.identity.cluster_id is not None:
            return
        assert self.identity.member_id in [member.id for member in cluster.members], cluster
        entry = Entry(BOOTSTRAP_INDEX, BOOTSTRAP_TERM, EntryKind.MEMBERSHIP, encode_membership(cluster))
        with self.storage_errors, self._log_writes.write_and_commit() as changes:
            append_entries(changes, self.position, [entry])
            changes.put(META, CLUSTER_KEY, sealed_cluster(cluster))
            changes.put(META, HARD_STATE_KEY, sealed_hard_state(HardState(BOOTSTRAP_TERM, None)))
            changes.put(META, POSITION_KEY, self.position.sealed())
        self.identity = replace(self.identity, cluster_id=cluster.cluster_id)
        self._mark_membership_applied()

    def join(self, cluster: ClusterIdentity, member_id: int) -> None:
        """Assign this unused directory to a member that was added to an existing cluster. It has no log until
        its data arrives in a snapshot."""
        self.require_cluster(cluster.cluster_id)
        identity = replace(self.identity, member_id=member_id)
        with self.storage_errors, self._log_writes.write_and_commit() as changes:
            changes.put(META, IDENTITY_KEY, sealed_identity(identity))
            changes.put(META, CLUSTER_KEY, sealed_cluster(cluster))
            changes.put(META, HARD_STATE_KEY, sealed_hard_state(HardState(BOOTSTRAP_TERM, None)))
        self.identity = replace(identity, cluster_id=cluster.cluster_id)

    @property
    def has_log(self) -> bool:
        """False for a new directory, and for a joining member that is waiting for its first snapshot."""
        return self.position.last_index > 0

    def _mark_membership_applied(self) -> None:
        """Record that the membership entry is applied. It changes no table."""
        if self.state.applied_index < BOOTSTRAP_INDEX and self.has_log:
            with self.storage_errors:
                self.flush(BOOTSTRAP_INDEX)

    def recover(self) -> Recovered:
        """Return the term, the vote and the log after the applied index, verifying each record. Raises
        `CorruptRecord`."""
        assert self.identity.cluster_id is not None, "the directory is not part of a cluster yet"
        applied_index = self.state.applied_index
        with self.read_log() as reader:
            base_term = self.position.base_term
            entries = []
            first = max(applied_index, self.position.base_index + 1)
            for entry, _ in read_entries(reader, self.position, first):
                if entry.index == applied_index:
                    base_term = entry.term
                else:
                    entries.append(entry)
            self._check_counts()
            return Recovered(
                hard_state=read_hard_state(reader.get_record(META, HARD_STATE_KEY)),
                base_index=applied_index,
                base_term=base_term,
                entries=entries,
                applied_index=applied_index,
                cluster=read_cluster(reader.get_record(META, CLUSTER_KEY)),
            )

    def initial_cluster(self) -> ClusterIdentity:
        """Return the membership with which this directory was initialized. Raises `CorruptRecord`."""
        with self.read_log() as reader:
            return read_cluster(reader.get_record(META, CLUSTER_KEY))

    def _check_counts(self) -> None:
        """Check the number of records in each table, since checksums cannot reveal a missing record."""
        with self.read_log() as log, self.read() as data:
            expected_counts = [(log, LOG, self.position.last_index - self.position.base_index)]
            expected_counts += [
                (data, table, checksum.keys) for table, checksum in self.state.checksums.items()
            ]
            for reader, table, expected_count in expected_counts:
                count = reader.count(table)
                if count != expected_count:
                    raise CorruptRecord(table, "", f"{count} records instead of {expected_count}")

    def read(self) -> AbstractContextManager[ReadTransaction]:
        """Return a read transaction on the flushed tables, for any thread. Hold it briefly: it keeps LMDB
        from reusing pages."""
        return self._read(self.data)

    def scattered_reads(self) -> AbstractContextManager[None]:
        """Return a context for work that reads rows all over the tables. It turns off the read-ahead, unless
        the tables fit into the page cache, or the average row is larger than a page."""
        size_bytes = self.data.size_bytes()
        rows = sum([checksum.keys for checksum in self.state.checksums.values()])
        exceeds_page_cache = size_bytes > budgets.limit_bytes() // 2
        has_small_rows = size_bytes < rows * SHARED_PAGE_BYTES
        is_wasteful = exceeds_page_cache and has_small_rows
        return self._read_ahead.disabled() if is_wasteful else nullcontext()

    def read_log(self) -> AbstractContextManager[ReadTransaction]:
        """Return a read transaction on the log, vote and identity. It does not see changes that are only in
        the journal."""
        return self._read(self.log)

    @contextmanager
    def _read(self, environment: Environment) -> Iterator[ReadTransaction]:
        try:
            with ReadTransaction(environment) as transaction:
                yield transaction
        except lmdb.Error as error:
            raise self.storage_errors.classify(error) from error

    def load_entries(self, first_index: int, max_bytes: int) -> tuple[int, list[Entry]]:
        """Return the term of the entry before `first_index`, and durable entries from `first_index` on: up to
        `max_bytes`, but at least one if any exists. Raises `Trimmed` or `CorruptRecord`."""
        with self.read_log() as reader:
            position = read_position(reader.get_record(META, POSITION_KEY))
            return load_entries(reader, position, first_index, max_bytes)

    @property
    def commit_began_s(self) -> float | None:
        """When the oldest LMDB commit in progress began (monotonic clock); None if there is none."""
        start_times = [database.commit_began_s for database in (self.log, self.data)]
        return min((began_s for began_s in start_times if began_s is not None), default=None)

    @property
    def capacity_bytes(self) -> int:
        """The largest size that the tables can reach in this process's address space, regardless of the
        disk."""
        map_bytes = self.data.map_bytes
        return map_bytes if map_bytes >= MAP_SIZE_BYTES else int(map_bytes * MAP_USED_SHARE)

    def row_count(self, table: str) -> int:
        """Return the number of a table's flushed rows. It is approximate while a flush is in progress."""
        buffered = self.data.buffered.get(table)
        return self.state.checksums[table].keys + (buffered.growth_between(b"", None) if buffered else 0)

    def space(self) -> Space:
        """Return how much space the tables take, and how much is left."""
        with self.storage_errors:
            usage = os.statvfs(self.files)
            disk_bytes = usage.f_blocks * usage.f_frsize
            return Space(self.data.used_bytes(), self.data.size_bytes(), self.free_bytes(), disk_bytes)

    def write_log(self, writes: Sequence[tuple[HardState | None, Sequence[Entry]]]) -> None:
        """Make terms, votes and entries durable, in order and atomically. Entries replace the log from their
        first index on, but never entries that have been flushed (§5.3)."""
        log = self._log_writes
        size_bytes = sum([len(entry.payload) for _, entries in writes for entry in entries])
        skips_journal = size_bytes >= UNJOURNALED_BYTES and not log.is_commit_postponed
        with self.storage_errors, log.write_later() if skips_journal else log.write() as changes:
            for hard_state, entries in writes:
                if hard_state is not None:
                    changes.put(META, HARD_STATE_KEY, sealed_hard_state(hard_state))
                if entries:
                    assert entries[0].index > self.state.applied_index, (entries[0].index, self.state)
                    append_entries(changes, self.position, entries)
            changes.put(META, POSITION_KEY, self.position.sealed())
        if skips_journal:
            self._commit_unjournaled(sum([len(entries) for _, entries in writes]))

    def _commit_unjournaled(self, entry_count: int) -> None:
        """Commit a write that has skipped the journal. The commit leaves `maintain_log` no open transaction
        to trim in, so trim here, by enough to keep up with the write's entries."""
        with self.storage_errors:
            for _ in range(1 + entry_count // TRIM_BATCH_ENTRIES):
                self._trim_log()
        if not self._commit_or_postpone(self._log_writes.commit):
            # Fall back to the journal, whose space is preallocated. Its next record includes the postponed
            # changes.
            self.write_log(())

    @property
    def log_commit_due(self) -> float | None:
        """When `maintain_log` must be called even if nothing more is written (monotonic clock)."""
        return self._log_writes.commit_due

    def maintain_log(self) -> None:
        """Trim the log, commit to LMDB and preallocate the journal, as needed. Called between writes, to keep
        this work out of their latency. A commit that finds no space is postponed."""
        with self.storage_errors:
            if self.log_commit_due is not None:
                self._trim_log()
        self._commit_or_postpone(self._log_writes.tidy)

    def _commit_or_postpone(self, commit: Callable[[], None]) -> bool:
        """Call `commit`. Return False if the disk is full; the log's changes then stay in its open
        transaction."""
        try:
            with self.storage_errors:
                commit()
        except DiskFull as full:
            if not self._log_writes.is_commit_postponed:
                get_logger().warning("the disk is full: the log stays in its journal", reason=full.text)
            with self.storage_errors:
                self._log_writes.postpone_commit()
            return False
        return True

    def _trim_log(self) -> None:
        last_index = self.trimming.due(self.position, lambda: self.log.table_bytes(LOG))
        if last_index is not None:
            with self._log_writes.write_later() as changes:
                trim_entries(changes, self.position, last_index)
                changes.put(META, POSITION_KEY, self.position.sealed())

    def commit_log(self) -> None:
        """Make all durable log changes visible to readers. The log thread calls this before it exits."""
        with self.storage_errors:
            self._log_writes.commit()

    def abort_log(self) -> None:
        """Abort the log's LMDB transaction after an error. Records in the journal are kept."""
        self._log_writes.abort()

    def free_bytes(self) -> int:
        """Return the free bytes on the data directory's file system."""
        usage = os.statvfs(self.files)
        return usage.f_bavail * usage.f_frsize

    def begin_write(self) -> WriteTransaction:
        """Return a write transaction, which the caller must close."""
        return WriteTransaction(self.data)

    def write(self, changes: TableChanges, pause: Callable[[], None] = yield_gil) -> None:
        """Write table changes to LMDB; the next `flush` makes them durable. Call both on the same thread.
        `pause` is called between short steps."""
        for table, rows in changes.items():
            self.change_buffer.write(table, rows, pause)

    def _write_in_place(self, table: str, rows: ImmutableMemtable, pause: Callable[[], None]) -> None:
        with self.data.write_transaction().cursor(self.data.handles[table]) as cursor:
            rows.write(cursor, self.state.checksums[table], self._blocks.get(table), pause)

    def flush(self, applied_index: int, entry_bytes: int = 0, pause: Callable[[], None] = yield_gil) -> None:
        """Make the written changes durable, together with the applied index. The log must already have all
        entries up to that index on disk. `entry_bytes` is the size of the entries since the last flush."""
        assert applied_index <= self.position.last_index, (applied_index, self.position)
        self.state.applied_index = applied_index
        transaction = self.data.write_transaction()
        buffered = self.change_buffer.merge(pause)
        for table, blocks in self._blocks.items():
            with self._cursors(transaction, table) as (rows, counts):
                blocks.write(rows, counts)
        self.data.put_meta(transaction, STATE_KEY, self.state.sealed())
        self.pacing.note(entry_bytes, self.data.commit_with(buffered))
        self.trimming.flushed_index = applied_index

    @contextmanager
    def _cursors(
        self, transaction: lmdb.Transaction[bytes], table: str
    ) -> Iterator[tuple[lmdb.Cursor, lmdb.Cursor]]:
        """Return cursors on a counted table and on its blocks."""
        with (
            transaction.cursor(self.data.handles[table]) as rows,
            transaction.cursor(self.data.blocks[table]) as blocks,
        ):
            yield rows, blocks

    def abort(self) -> None:
        """Discard unflushed changes. Nothing can be written afterwards."""
        self.data.abort()

    def undo_flush(self) -> None:
        """Return to the flushed tables after a `flush` that found no space, so that its changes can be
        written again."""
        self.data.abort()
        with self.data.lmdb.begin() as transaction:
            self.state = read_state(self.data.get_meta(transaction, STATE_KEY), self.data.tables)
            self._load_blocks(transaction)
            self.change_buffer.load(transaction)

    def _load_blocks(self, transaction: lmdb.Transaction[bytes]) -> None:
        for table in self.data.blocks:
            rows = transaction.stat(self.data.handles[table])["entries"]
            with self._cursors(transaction, table) as cursors:
                self._blocks[table] = Blocks.load(table, *cursors, rows)

    def _load(self) -> None:
        """Load both databases, creating them if needed. The log's state is loaded before that of the tables,
        because it holds the identity."""
        with self.storage_errors:
            self.data.lmdb.sync(True)
            sync_directory(self.files)
        with self.storage_errors, self.data.lmdb.begin(write=True) as transaction:
            self.data.open_tables(transaction)
            nonempty_data_tables = self.data.nonempty_tables(transaction)
            state_record = self.data.get_meta(transaction, STATE_KEY)
            snapshot = read_snapshot(self.data.get_meta(transaction, SNAPSHOT_KEY))
            self.data.buffered = self.change_buffer.load(transaction)
            self._load_blocks(transaction)
        with self.storage_errors:
            with self.log.lmdb.begin(write=True) as transaction:
                self.log.open_tables(transaction)
                nonempty_log_tables = self.log.nonempty_tables(transaction)
            self._log_writes.recover()
            with self._log_writes.write_and_commit() as changes:
                self._load_log(changes, [*nonempty_log_tables, *nonempty_data_tables])
                if snapshot is not None and reset_to_snapshot(changes, self.position, *snapshot):
                    changes.put(META, POSITION_KEY, self.position.sealed())
        if self.position.last_index == 0 and not nonempty_data_tables:
            self.state.member_id = self.identity.member_id
            with self.storage_errors:
                self.flush(0)
        else:
            self._load_state(state_record)

    def _load_log(self, changes: Changes, nonempty_tables: Sequence[str]) -> None:
        """Load the identity, cluster and log position."""
        if changes.get(META, POSITION_KEY) is None and changes.get(META, IDENTITY_KEY) is None:
            if nonempty_tables:
                raise CorruptRecord(META, "", f"it is empty, but table {nonempty_tables[0]} is not")
            self.identity = DirectoryIdentity(secrets.randbelow(_MEMBER_ID_MAX) + 1)  # never 0
            changes.put(META, IDENTITY_KEY, sealed_identity(self.identity))
            changes.put(META, POSITION_KEY, self.position.sealed())
            return
        self.identity = read_identity(changes.get(META, IDENTITY_KEY))
        cluster_record = changes.get(META, CLUSTER_KEY)
        if cluster_record is not None:
            self.identity = replace(self.identity, cluster_id=read_cluster(cluster_record).cluster_id)
        self.position = read_position(changes.get(META, POSITION_KEY))

    def _load_state(self, state_record: bytes | None) -> None:
        """Load the state of `data.mdb` and check that it is consistent with `log.mdb`."""
        self.state = read_state(state_record, self.data.tables)
        if not self.has_log:
            self.state.member_id = self.identity.member_id  # it may have joined a cluster since
        if self.state.member_id != self.identity.member_id:
            raise StoreRefused(
                f"{self.data.path} and {self.log.path} belong to different members: put the whole directory "
                "back as it was, or continue without this member"
            )
        applied_index, position = self.state.applied_index, self.position
        if applied_index > position.last_index:
            problem = f"the log ends at {position.last_index}, before the applied index {applied_index}"
            raise CorruptRecord(LOG, "", problem)
        if applied_index < position.base_index:
            problem = f"the log begins after {position.base_index}, beyond the applied index {applied_index}"
            raise CorruptRecord(LOG, "", problem)
        self.trimming.flushed_index = applied_index
        if self.identity.cluster_id is not None:
            self._mark_membership_applied()
