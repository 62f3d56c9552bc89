"""`log.mdb` behind its journal: changes are made durable by the journal, and committed to LMDB periodically.

One write transaction stays open. Each group of writes is also appended to the journal as a list of (table,
key, record), and is durable from then on; `recover` replays these lists at startup.
"""

import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import msgpack

from raftd.shared.encoding.msgpack_packer import pack
from raftd.store.errors import CorruptRecord
from raftd.store.files.environment import LOG, META, Environment
from raftd.store.files.pacing import draw_step_bytes
from raftd.store.limits import JOURNAL_BYTES, JOURNAL_COMMIT_DELAY_S, MAX_JOURNAL_BYTES
from raftd.store.log.journal import Journal
from raftd.store.meta.records import seal, unseal

if TYPE_CHECKING:
    import lmdb

GENERATION_KEY = b"journal"
_NO_CHANGES = pack([])
_FIRST_GENERATION_BITS = 48
"""The first generation is random, so that the journals of two directories cannot be confused. It is small
enough never to overflow."""


class Changes:
    """An open write transaction that records the changes made through it."""

    def __init__(self, environment: Environment, transaction: lmdb.Transaction[bytes]) -> None:
        self.recorded: list[tuple[str, bytes, bytes | None]] = []
        """Each change so far: the table, the key, and the record or None for a deletion."""
        self.size_bytes = 0
        """The total size of the records that were put."""
        self._handles = environment.handles
        self._transaction = transaction

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._transaction.get(key, db=self._handles[table])

    def put(self, table: str, key: bytes, record: bytes) -> None:
        """Store a record. Keys of the table `log` must be put in ascending order."""
        self._transaction.put(key, record, append=table == LOG, db=self._handles[table])
        self.recorded.append((table, key, record))
        self.size_bytes += len(record)

    def delete(self, table: str, key: bytes) -> bool:
        """Delete a record. Return False if it did not exist."""
        self.recorded.append((table, key, None))
        return self._transaction.delete(key, db=self._handles[table])

    def repeat(self, recorded: Iterable[Sequence[Any]]) -> None:
        """Make recorded changes again. Changes decoded from the journal are lists, not tuples."""
        for table, key, record in recorded:
            if record is None:
                self.delete(table, key)
            else:
                self.put(table, key, record)

    def clear(self, table: str) -> None:
        """Delete all records. The journal cannot express this, so use it only with `write_and_commit`."""
        self._transaction.drop(self._handles[table], delete=False)


class Writing(Changes):
    """A context manager that calls `end` after its block, and `abort` if the block or `end` raises. It is a
    class because it wraps every write, and a generator costs four times as much."""

    def __init__(
        self,
        environment: Environment,
        transaction: lmdb.Transaction[bytes],
        end: Callable[[Changes], None],
        abort: Callable[[], None],
    ) -> None:
        super().__init__(environment, transaction)
        self._end = end
        self._abort = abort

    def __enter__(self) -> Changes:
        return self

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                self._end(self)
        except BaseException:  # including Ctrl-C: never commit half of an atomic change
            self._abort()
            raise
        if error is not None:
            self._abort()


class JournaledEnvironment:
    """An LMDB environment with a journal. Its transaction belongs to the thread that began it.

    After an error, only `abort` (on that thread) and `close` may be called. The exception is a lack of space
    in `tidy` or `commit`, from which `postpone_commit` recovers.
    """

    def __init__(self, environment: Environment, journal: Journal) -> None:
        self._environment = environment
        self._journal = journal
        self._generation = 0
        """Increases with each commit that resets the journal. The database records which generation to
        replay."""
        self._unjournaled_changes: list[tuple[str, bytes, bytes | None]] = []
        """Changes that are in the transaction already, and will be journaled with the next record."""
        self._uncommitted_bytes = 0
        self._committed_bytes = 0
        """The total of all commits since the database was opened."""
        self.commit_due: float | None = None
        """When the next LMDB commit is due (monotonic clock); None if there is nothing to commit."""
        self.is_commit_postponed = False
        """True after a commit has found no space, until a commit succeeds."""
        self._step_bytes = draw_step_bytes()
        """The uncommitted bytes at which a commit is due. It is random, so that members do not commit at
        once."""

    def recover(self) -> None:
        """Replay the journal records that the database lacks. Raises `CorruptRecord`."""
        # The files may be copies, or left by a killed process, and so not be on disk yet. Sync both: the
        # journal will soon be overwritten, and the database must never be two generations ahead of it.
        self._environment.lmdb.sync(True)
        self._journal.sync()
        changes = Changes(self._environment, self._write_transaction())
        sealed = changes.get(META, GENERATION_KEY)
        if sealed is None:
            if self._journal.first_size_bytes() > len(_NO_CHANGES):
                raise CorruptRecord(META, "", "it is empty, but the log's journal is not")
            self._generation = secrets.randbits(_FIRST_GENERATION_BITS) + 1
            self._journal.begin(self._generation)
            # Write one record, so that an empty journal can later be recognized as lost.
            self._journal.append(_NO_CHANGES)
            return
        (self._generation,) = unseal(GENERATION_KEY, sealed, 1)
        bodies = self._journal.read(self._generation)
        self._journal.begin(self._generation)
        for body in bodies:
            changes.repeat(msgpack.unpackb(body))
        if bodies:
            self._commit_generation()

    def write(self) -> Writing:
        """Return a context whose changes become durable atomically when it exits."""
        return Writing(self._environment, self._write_transaction(), self._append, self.abort)

    def write_later(self) -> Writing:
        """Like `write`, but the changes become durable only with the next write or commit; a crash before
        that undoes them."""
        return Writing(self._environment, self._write_transaction(), self._leave_for_next_record, self.abort)

    def write_and_commit(self) -> Writing:
        """Like `write`, but commits to LMDB instead of journaling, so readers see the changes at once. For
        rare changes."""
        return Writing(self._environment, self._write_transaction(), lambda _: self.commit(), self.abort)

    def _leave_for_next_record(self, changes: Changes) -> None:
        self._unjournaled_changes += changes.recorded
        self._uncommitted_bytes += changes.size_bytes

    def _append(self, changes: Changes) -> None:
        recorded = self._unjournaled_changes + changes.recorded
        self._unjournaled_changes = []
        self._uncommitted_bytes += changes.size_bytes
        with self._environment.timed:
            self._journal.append(pack(recorded))
        if self._journal.used_bytes >= MAX_JOURNAL_BYTES:
            self.commit()

    def tidy(self) -> None:
        """Commit to LMDB if the journal is large or old enough, and preallocate space for the next
        records."""
        is_large = self._journal.used_bytes >= JOURNAL_BYTES or self._uncommitted_bytes >= self._step_bytes
        if self.commit_due is not None and (
            (is_large and not self.is_commit_postponed) or time.monotonic() >= self.commit_due
        ):
            self.commit()
        # The journal's file is the reserve for a full disk, so it must grow to its full size even if early
        # commits keep the journal from filling. So it grows in step with all bytes that were written.
        wanted_bytes = max(self._journal.used_bytes, min(self._committed_bytes, JOURNAL_BYTES))
        if self._journal.needs_preallocation(wanted_bytes):
            with self._environment.timed:
                self._journal.preallocate(wanted_bytes)

    def postpone_commit(self) -> None:
        """Rebuild the transaction that a failed commit has discarded. The journal still has the transaction's
        changes, and accepts more until it is full."""
        self.abort()
        changes = Changes(self._environment, self._write_transaction())
        for body in self._journal.read_appended():
            changes.repeat(msgpack.unpackb(body))
        changes.repeat(self._unjournaled_changes)
        self.is_commit_postponed = True

    def commit(self) -> None:
        """Commit to LMDB and reset the journal."""
        if self._journal.used_bytes:
            self._commit_generation()
        elif self.commit_due is not None:
            self._commit_to_lmdb()

    def abort(self) -> None:
        """Abort the transaction, on the thread that began it. Records in the journal are kept."""
        self._environment.abort()
        self.commit_due = None

    def close(self) -> None:
        self._environment.close()
        self._journal.close()

    def _write_transaction(self) -> lmdb.Transaction[bytes]:
        if self.commit_due is None:
            self.commit_due = time.monotonic() + JOURNAL_COMMIT_DELAY_S
        return self._environment.write_transaction()

    def _commit_generation(self) -> None:
        record = seal(GENERATION_KEY, [self._generation + 1])
        self._environment.put_meta(self._write_transaction(), GENERATION_KEY, record)
        self._commit_to_lmdb()
        self._generation += 1
        self._journal.begin(self._generation)

    def _commit_to_lmdb(self) -> None:
        self._environment.commit()
        self._step_bytes = draw_step_bytes()
        self._committed_bytes += self._uncommitted_bytes
        self._unjournaled_changes = []
        self._uncommitted_bytes = 0
        self.commit_due = None
        self.is_commit_postponed = False
