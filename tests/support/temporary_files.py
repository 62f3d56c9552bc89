"""Where tests keep their files: in memory, unless they test what a file system does.

All members of a test's cluster share one disk with the other tests and programs. While those stall its syncs,
every member sees a hung disk and every call times out, so the verdict would depend on the neighbours.
"""

import os
import tempfile
from pathlib import Path

TMPFS = Path("/dev/shm")
NEEDED_BYTES = 2 << 30
ON_DISK = "TMPDIR_ON_DISK"
"""The environment variable that passes the former temporary directory on to the workers."""


def keep_in_memory() -> None:
    """Make tmpfs the temporary directory of this process and its children. That is left undone if TMPDIR is
    set, or if tmpfs is small or runs no programs, as in a container."""
    os.environ.setdefault(ON_DISK, tempfile.gettempdir())
    if "TMPDIR" in os.environ or not os.access(TMPFS, os.W_OK):
        return
    tmpfs = os.statvfs(TMPFS)
    if tmpfs.f_bavail * tmpfs.f_frsize >= NEEDED_BYTES and not tmpfs.f_flag & os.ST_NOEXEC:
        os.environ["TMPDIR"] = tempfile.tempdir = str(TMPFS)


def disk_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a temporary directory in the system's usual place."""
    return tempfile.TemporaryDirectory(prefix="raftd-tests-", dir=os.environ[ON_DISK])


def memory_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a temporary directory on tmpfs if the system has one, also for programs that run without
    pytest."""
    return tempfile.TemporaryDirectory(dir=TMPFS if TMPFS.is_dir() else None)
