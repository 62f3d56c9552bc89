"""The disk usage of a member's tables, the space left for them, and the errors that mean there is none."""

import errno
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftd.store.errors import DiskFull

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
"""The file system, or the user's quota on it, has run out of blocks or inodes."""
LMDB_NO_SPACE: Final = (*NO_SPACE, errno.EIO)
"""The errors with which LMDB may report a lack of space; a short write becomes EIO. These codes are
ambiguous, because LMDB also passes on the error of a failed sync, which may be any of them."""


@dataclass(frozen=True, slots=True)
class Space:
    used_bytes: int
    """Pages of `data.mdb` that hold data. Decreases when data is deleted."""
    size_bytes: int
    """Pages of `data.mdb` that have ever been used. The file does not shrink."""
    free_bytes: int
    """Free space on the file system."""
    disk_bytes: int = 1 << 62
    """The size of the file system."""

    @property
    def available_bytes(self) -> int:
        """The space available for new data: the free disk space plus the free pages within the file."""
        return self.free_bytes + self.size_bytes - self.used_bytes


def code_of(error: BaseException) -> int:
    """Return the error number of an OSError or of an LMDB error; 0 if it has none."""
    return int((error.errno if isinstance(error, OSError) else getattr(error, "code", 0)) or 0)


def disk_full(directory: Path, cause: Exception) -> DiskFull:
    """Return the error for a write that found no space in this directory. The directory need not exist
    yet."""
    reason = cause.strerror if isinstance(cause, OSError) else str(cause)
    return DiskFull(
        f"no space in data directory {directory} ({reason}{_what_is_free(directory)}): "
        "delete other files on its volume, or enlarge it"
    )


def _what_is_free(directory: Path) -> str:
    for path in (directory, *directory.parents):
        try:
            usage = os.statvfs(path)
        except OSError:
            continue
        # Some file systems have no fixed number of inodes.
        inodes = f" and {usage.f_favail} inodes" if usage.f_files else ""
        return f"; {usage.f_bavail * usage.f_frsize >> 10} KiB{inodes} are free"
    return ""
