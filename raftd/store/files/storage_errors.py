"""Classifies disk errors: either the member must be fenced, or its data is corrupt."""

import errno
import os
import threading
from pathlib import Path

import lmdb

from raftd.store.errors import Damaged, Fenced, StoreRefused
from raftd.store.files.fence import FenceMark
from raftd.store.limits import LOW_SPACE_BYTES

FATAL_STORE_ERRORS = (lmdb.Error, OSError, StoreRefused, Fenced)
"""Store errors that stop the node. Any other error fails only the call being served."""


def is_fatal_store_error(error: BaseException) -> bool:
    """True for one of `FATAL_STORE_ERRORS`, or an exception group that contains one."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_fatal_store_error, error.exceptions))
    return isinstance(error, FATAL_STORE_ERRORS)


DAMAGE = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError)
OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""These say nothing about the disk: the node stops, and may start again at once."""


class StorageErrors:
    """A context manager around all disk access that converts errors with `classify`. It is a class because it
    wraps every write, and a generator costs four times as much."""

    def __init__(self, directory: Path, mark: FenceMark) -> None:
        self._directory = directory
        self._mark = mark
        self._lock = threading.Lock()
        self._fenced: Fenced | None = None

    def __enter__(self) -> None: ...

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, lmdb.Error | OSError):
            raise self.classify(error) from error

    def classify(self, error: lmdb.Error | OSError) -> Exception:
        """Return the exception to raise: `Damaged` for corrupt pages, which a reboot does not fix; the error
        itself for a bug or a lack of resources; otherwise `Fenced`, after writing the mark."""
        if isinstance(error, (lmdb.BadValsizeError, lmdb.ReadersFullError)):
            return error
        if (error.errno if isinstance(error, OSError) else getattr(error, "code", 0)) in OUT_OF_RESOURCES:
            return error
        # LMDB swallows the error of a bad root page when it opens a table, and only invalidates the
        # transaction. An I/O error does that too, but has fenced the store before.
        if isinstance(error, DAMAGE) or (isinstance(error, lmdb.BadTxnError) and self._fenced is None):
            return Damaged(f"a database in {self._directory} is damaged: {error}")
        with self._lock:
            if self._fenced is None:
                reason = f"{type(error).__name__}: {error}{_low_space_hint(self._directory)}"
                path = self._mark.write(reason)
                remark = f"marked by {path}" if path else "no mark could be written: do not start it again"
                self._fenced = Fenced(
                    f"data directory {self._directory} is fenced by a storage error ({reason}); "
                    f"check the disk and reboot this machine, or continue without this member ({remark})"
                )
            return self._fenced


def _low_space_hint(directory: Path) -> str:
    """Return a hint about low free space, because LMDB reports a short write on a full disk as EIO."""
    try:
        found = os.statvfs(directory)
    except OSError:
        return ""  # the disk is dead, not full; report the original error
    free_bytes = found.f_bavail * found.f_frsize
    return f", {free_bytes} bytes free on its file system" if free_bytes < LOW_SPACE_BYTES else ""
