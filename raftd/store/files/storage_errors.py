"""Classifies disk errors: the disk is full, the member must be fenced, or its data is corrupt.

A write that finds no space is harmless, because it leaves only bytes that nothing refers to: LMDB's pages
without their meta page, or a journal record that was never acknowledged. A failed sync is not: it may leave
the page cache showing data that the disk lacks. LMDB reports both alike, so `Environment.check_durable` tests
the files to tell them apart. The free space is no evidence: whoever filled the disk may have freed the space
again, and a full disk may also be failing.

As a consequence, a real EIO from a page write is reported as a full disk. Conversely, storage that runs out
of space only in a sync or an overwrite, such as a thin volume, NFS or a copy-on-write file system, may fence
the member.
"""

import errno
import threading
from collections.abc import Sequence
from pathlib import Path

import lmdb

from raftd.store.errors import Damaged, DiskFull, Fenced, StoreRefused
from raftd.store.files.disk_usage import LMDB_NO_SPACE, NO_SPACE, code_of, disk_full
from raftd.store.files.environment import DAMAGE, Environment
from raftd.store.files.fence import FenceMark

FATAL_STORE_ERRORS = (lmdb.Error, OSError, StoreRefused, DiskFull, Fenced)
"""Store errors that stop the node. Any other error fails only the call being served."""


def is_fatal_store_error(error: BaseException) -> bool:
    """True if a background task has failed because of the store. A plain OSError does not count: it may come
    from any file or socket, and the store converts its own into `DiskFull` or `Fenced`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_fatal_store_error, error.exceptions))
    return isinstance(error, FATAL_STORE_ERRORS) and not isinstance(error, OSError)


OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""These errors say nothing about the disk, so the node stops without being fenced, and may start again at
once."""


class StorageErrors:
    """A context manager around all disk access that converts errors with `classify`. It is a class because it
    wraps every write, and a generator costs four times as much."""

    def __init__(self, directory: Path, mark: FenceMark, environments: Sequence[Environment]) -> None:
        self._directory = directory
        self._mark = mark
        self._environments = environments
        self._lock = threading.Lock()
        self._fenced: Fenced | None = None

    def __enter__(self) -> None: ...

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        if error is not None and isinstance(error, lmdb.Error | OSError):  # building the union is slow
            raise self.classify(error) from error

    def classify(self, error: lmdb.Error | OSError) -> Exception:
        """Return the exception to raise: `Damaged` for corrupt pages, which a reboot does not fix; the error
        itself for a bug or a lack of resources; `DiskFull` for a write that found no space; otherwise
        `Fenced`, after writing the mark."""
        if isinstance(error, (lmdb.BadValsizeError, lmdb.ReadersFullError)):
            return error
        if code_of(error) in OUT_OF_RESOURCES:
            return error
        # When LMDB opens a table with a bad root page, it swallows the error and only invalidates the
        # transaction, so BadTxnError means damage. A failed write also invalidates its transaction, but such
        # a transaction is not used again.
        if isinstance(error, DAMAGE) or (isinstance(error, lmdb.BadTxnError) and self._fenced is None):
            return Damaged(f"a database in {self._directory} is damaged: {error}")
        with self._lock:
            if self._fenced is None:
                if self._is_lack_of_space(error):
                    return disk_full(self._directory, error)
                reason = f"{type(error).__name__}: {error}"
                path = self._mark.write(reason)
                remark = (
                    f"marked by {path}"
                    if path
                    else "the marker file could not be written: do not start this node again"
                )
                self._fenced = Fenced(
                    f"data directory {self._directory} is fenced by a storage error ({reason}); "
                    f"check the disk and reboot this machine, or continue without this member ({remark})"
                )
            return self._fenced

    def _is_lack_of_space(self, error: lmdb.Error | OSError) -> bool:
        if isinstance(error, OSError):
            return error.errno in NO_SPACE  # our own syncs report a lack of space as EIO
        if code_of(error) not in LMDB_NO_SPACE:
            return False
        try:
            for environment in self._environments:
                environment.check_durable()
        except lmdb.Error, OSError:
            return False
        return True
