"""Changes to `log.mdb` that its journal makes durable, and that LMDB commits now and then.

One write transaction stays open. The changes of a group of writes go into the journal, table by table and key
by key, and count from then on; a start repeats them (`recover`). `Store` uses this module.
"""

import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgpack

from raftd.shared.encoding.msgpack_packer import pack
from raftd.store.errors import CorruptRecord
from raftd.store.files.environment import LOG, META, Environment
from raftd.store.limits import JOURNAL_BYTES, JOURNAL_COMMIT_DELAY_S, MAX_JOURNAL_BYTES
from raftd.store.log.journal import Journal
from raftd.store.meta.records import seal, unseal

if TYPE_CHECKING:
    import lmdb

GENERATION_KEY = b"journal"
_NO_CHANGES = pack([])
_FIRST_GENERATION_BITS = 48
"""The first generation is random, so that no two directories have the same ones, and leaves room for all
later ones."""


class Changes:
    """An open write transaction, and the changes that were made through this object."""

    def __init__(self, environment: Environment, transaction: "lmdb.Transaction[bytes]") -> None:
        self.made: list[tuple[str, bytes, bytes | None]] = []
        """Table, key, and the record or None for a deletion."""
        self._handles = environment.handles
        self._transaction = transaction

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._transaction.get(key, db=self._handles[table])

    def put(self, table: str, key: bytes, record: bytes) -> None:
        """Keys of the log come in ascending order."""
        self._transaction.put(key, record, append=table == LOG, db=self._handles[table])
        self.made.append((table, key, record))

    def delete(self, table: str, key: bytes) -> bool:
        """Return False if there was none."""
        self.made.append((table, key, None))
        return self._transaction.delete(key, db=self._handles[table])

    def clear(self, table: str) -> None:
        """Delete all records. For changes that are committed at once: the journal has no word for this."""
        self._transaction.drop(self._handles[table], delete=False)


class Writing(Changes):
    """A context manager that calls `end` when its block has ended, and `abort` if the block or `end` fails. A
    class, because it surrounds each write, and a generator costs four times as much."""

    def __init__(
        self,
        environment: Environment,
        transaction: "lmdb.Transaction[bytes]",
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
        except BaseException:  # Ctrl-C too: half of what belongs together must never be committed
            self._abort()
            raise
        if error is not None:
            self._abort()


class JournaledEnvironment:
    """The transaction belongs to the thread that began it (hazard 68). After an error only `abort` may be
    called, by that thread, and `close`."""

    def __init__(self, environment: Environment, journal: Journal) -> None:
        self._environment = environment
        self._journal = journal
        self._generation = 0
        self._postponed: list[tuple[str, bytes, bytes | None]] = []
        """Changes that are part of the transaction, and go into the journal with the next record."""
        self.commit_due: float | None = None
        """A time of the monotonic clock; None while there is nothing to commit."""

    def recover(self) -> None:
        """Take up the records that the journal has and the database has not. Raises `CorruptRecord`."""
        # The files may be copies, or left by a killed process, and not be on disk yet. They must be, because
        # the journal, which could make up for it, soon begins anew, and the database must never be two
        # generations ahead of it.
        self._environment.lmdb.sync(True)
        self._journal.sync()
        changes = Changes(self._environment, self._write_transaction())
        sealed = changes.get(META, GENERATION_KEY)
        if sealed is None:
            if self._journal.first_size_bytes() > len(_NO_CHANGES):
                raise CorruptRecord(META, "", "it is empty, but the log's journal is not")
            self._generation = secrets.randbits(_FIRST_GENERATION_BITS) + 1
            self._journal.begin(self._generation)
            # So that from now on a journal without any record is recognized as lost.
            self._journal.append(_NO_CHANGES)
            return
        (self._generation,) = unseal(GENERATION_KEY, sealed, 1)
        bodies = self._journal.read(self._generation)
        self._journal.begin(self._generation)
        for body in bodies:
            for table, key, record in msgpack.unpackb(body):
                if record is None:
                    changes.delete(table, key)
                else:
                    changes.put(table, key, record)
        if bodies:
            self._commit_as_next()

    def write(self) -> Writing:
        """Make the changes of the block durable when it ends, all of them or none."""
        return Writing(self._environment, self._write_transaction(), self._append, self.abort)

    def write_later(self) -> Writing:
        """Make the changes of the block durable together with the next ones: a crash before that undoes
        them."""
        return Writing(self._environment, self._write_transaction(), self._postpone, self.abort)

    def write_and_commit(self) -> Writing:
        """Do the same for rare changes, by a commit instead of the journal: readers of the database see them
        at once."""
        return Writing(self._environment, self._write_transaction(), lambda _: self.commit(), self.abort)

    def _postpone(self, changes: Changes) -> None:
        self._postponed += changes.made

    def _append(self, changes: Changes) -> None:
        made, self._postponed = self._postponed + changes.made, []
        with self._environment.timed:
            self._journal.append(pack(made))
        if self._journal.used_bytes >= MAX_JOURNAL_BYTES:
            self.commit()

    def tidy(self) -> None:
        """Commit if there is enough to commit, or has been for long, and make room for the next records."""
        if self.commit_due is not None and (
            self._journal.used_bytes >= JOURNAL_BYTES or time.monotonic() >= self.commit_due
        ):
            self.commit()
        if self._journal.needs_preallocation():
            with self._environment.timed:
                self._journal.preallocate()

    def commit(self) -> None:
        """Commit by LMDB, which frees the journal."""
        self._postponed = []
        if self._journal.used_bytes:
            self._commit_as_next()
        elif self.commit_due is not None:
            self._end()

    def abort(self) -> None:
        """Give the transaction up, on the thread that began it; records in the journal stay."""
        self._environment.abort()
        self.commit_due = None

    def close(self) -> None:
        self._environment.close()
        self._journal.close()

    def _write_transaction(self) -> "lmdb.Transaction[bytes]":
        if self.commit_due is None:
            self.commit_due = time.monotonic() + JOURNAL_COMMIT_DELAY_S
        return self._environment.write_transaction()

    def _commit_as_next(self) -> None:
        self._generation += 1
        record = seal(GENERATION_KEY, [self._generation])
        self._environment.put_meta(self._write_transaction(), GENERATION_KEY, record)
        self._end()
        self._journal.begin(self._generation)

    def _end(self) -> None:
        self._environment.commit()
        self.commit_due = None
