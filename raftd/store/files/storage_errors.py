"""What follows from an error of the disk: this member must not use it any more, or its data are damaged."""

import os
import threading
from pathlib import Path

import lmdb

from raftd.store.errors import Damaged, Fenced, StoreRefused
from raftd.store.files.fence import FenceMark
from raftd.store.limits import LOW_SPACE_BYTES

FATAL_STORE_ERRORS = (lmdb.Error, OSError, StoreRefused, Fenced)
"""Errors of the store that end the node. Any other one concerns the call that is being served."""


def is_fatal_store_error(error: BaseException) -> bool:
    """True for such an error, and for a group that has one."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_fatal_store_error, error.exceptions))
    return isinstance(error, FATAL_STORE_ERRORS)


DAMAGE = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError)


class StorageErrors:
    """Surrounds everything that uses the disk, and raises the verdict on its errors. A class, because it
    surrounds each write, and a generator costs four times as much."""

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
        """Return `Fenced`, after leaving the mark; `Damaged` for damaged pages, which a reboot does not
        mend; and a programmer's mistake as it is."""
        if isinstance(error, (lmdb.BadValsizeError, lmdb.ReadersFullError)):
            return error
        if isinstance(error, DAMAGE):
            return Damaged(f"a database in {self._directory} is damaged: {error}")
        with self._lock:
            if self._fenced is None:
                reason = f"{type(error).__name__}: {error}{_lack_of_space(self._directory)}"
                place = self._mark.write(reason)
                remark = f"marked by {place}" if place else "no mark could be written: do not start it again"
                self._fenced = Fenced(
                    f"data directory {self._directory} is fenced by a storage error ({reason}); "
                    f"check the disk and reboot this machine, or go on without this member ({remark})"
                )
            return self._fenced


def _lack_of_space(directory: Path) -> str:
    """Return a remark for the operator: LMDB reports a write that a full disk has cut short as EIO."""
    try:
        found = os.statvfs(directory)
    except OSError:
        return ""  # a disk that is dead rather than full; the error that led here is reported
    free_bytes = found.f_bavail * found.f_frsize
    return f", {free_bytes} bytes free on its file system" if free_bytes < LOW_SPACE_BYTES else ""
