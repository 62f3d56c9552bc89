"""The data directory as the file system sees it: its owner, its permissions, and the process that uses it.

A directory that is not as it should be is refused in one line (security checklist 14): another owner, a
directory that cannot be read, the data of an etcd, one that another raftd is using. `Store.open` calls this
module before LMDB sees the directory.
"""

import fcntl
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftd.shared.log import get_logger
from raftd.store.errors import StoreRefused

log = get_logger()

LOG_FILE = "log.mdb"
DATA_FILE = "data.mdb"
JOURNAL_FILE = "log.journal"
SNAPSHOT_FILE = "snapshot.mdb"
"""Tables that the next start puts in the place of `DATA_FILE` (`raftd.store.snapshot`)."""
SNAPSHOT_PART_FILE = "snapshot.part"
READERS_SUFFIX = "-lock"
"""LMDB adds this to the name of a database file for its table of readers."""
SIZE_SUFFIX = "-size"
LOCK_FILE = "LOCK"
FENCE_FILE = "FENCED"
FORCED_NEW_CLUSTER_FILE = "ALONE"
"""This file exists after --force-new-cluster, until a start without that flag."""
CORRUPT_FILE = "CORRUPT"
"""This file exists while the member has the alarm CORRUPT: its data differ from the others'."""
REPLACED_FILE = "replaced.db"
"""A snapshot of the tables that were last replaced because a majority had other ones."""
FIRST_START_FILE = "FIRST-START"
"""This file exists from the beginning of the first start to its end."""

_DATABASE_FILES = (LOG_FILE, DATA_FILE)
_OWN_FILES = (
    *(file + suffix for file in _DATABASE_FILES for suffix in ("", READERS_SUFFIX, SIZE_SUFFIX)),
    *(JOURNAL_FILE, JOURNAL_FILE + SIZE_SUFFIX, LOCK_FILE, FENCE_FILE, FIRST_START_FILE),
    *(SNAPSHOT_FILE, SNAPSHOT_PART_FILE, FORCED_NEW_CLUSTER_FILE, CORRUPT_FILE, REPLACED_FILE),
    *(SNAPSHOT_PART_FILE + suffix for suffix in (READERS_SUFFIX, SIZE_SUFFIX)),
)
_IGNORED = ("lost+found",)
"""Names that the root of a file system contains by itself."""

_PRIVATE = 0o077


def resolve_symlink(directory: Path) -> Path:
    """Return the absolute path of the directory, or of the one to which it is a link. Raises
    `StoreRefused`."""
    directory = directory.absolute()
    if not directory.is_symlink():
        return directory
    target = directory.resolve()
    if not target.exists():  # an empty one would be made where perhaps a disk is missing
        raise StoreRefused(f"data directory {directory} is a link to {target}, which is not there")
    return target


def prepare_directory(directory: Path) -> None:
    """Create the directory if there is none, check it, and let nobody else read it. Raises `StoreRefused`."""
    with refused_on_error(directory):
        missing = [path for path in directory.parents if not path.exists()]
        if not os.path.lexists(directory):
            directory.parent.mkdir(parents=True, exist_ok=True)
            directory.mkdir(mode=0o700)
        for path in missing:
            sync_directory(path.parent)
        _check_directory(directory)
        _check_files(directory)


@contextmanager
def refused_on_error(directory: Path) -> Iterator[None]:
    """Turn the operating system's errors into one line that names the directory."""
    try:
        yield
    except OSError as error:
        place = error.filename if isinstance(error.filename, str) else str(directory)
        raise StoreRefused(f"cannot use data directory {directory}: {place}: {error.strerror}") from error


def begin_first_start(directory: Path) -> None:
    """Mark a directory without databases, until `end_first_start`, as one that nobody relies on yet.

    A crash or a power loss may leave databases that are half written. Where the mark is still there, they are
    removed and made anew: nobody has heard of this member, because its first start did not end.
    """
    with refused_on_error(directory):
        mark = directory / FIRST_START_FILE
        # A journal without databases may hold acknowledged writes: opening it refuses the directory.
        kept = (*_DATABASE_FILES, JOURNAL_FILE)
        if not mark.exists() and any((directory / name).exists() for name in kept):
            return
        mark.touch(mode=0o600)
        sync_directory(directory)
        _remove_all_but(directory, LOCK_FILE, FENCE_FILE, FIRST_START_FILE)


def end_first_start(directory: Path) -> None:
    """Remove the mark, and make the names of the directory and of its files durable: LMDB syncs only what its
    files contain. Does nothing at later starts."""
    with refused_on_error(directory):
        mark = directory / FIRST_START_FILE
        if not mark.exists():
            return
        mark.unlink()
        sync_directory(directory)
        try:
            sync_directory(directory.parent)  # whoever created the directory may not have done so
        except PermissionError:
            os.sync()


def empty(directory: Path) -> None:
    """Remove all data, and the lock, which the caller must hold."""
    with refused_on_error(directory):
        _remove_all_but(directory, FENCE_FILE)


def _remove_all_but(directory: Path, *kept: str) -> None:
    for name in set(_OWN_FILES) - {*kept}:
        (directory / name).unlink(missing_ok=True)


sync_data: Final[Callable[[int], None]] = getattr(os, "fdatasync", os.fsync)
"""Bring the data of an open file to the disk. Not every system has a call for them alone."""


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


_ETCD_DIRECTORY = "member"


def _check_directory(directory: Path) -> None:
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode):
        raise StoreRefused(f"data directory {directory} is not a directory")
    _check_owner(directory, found)
    names = os.listdir(directory)
    strange = sorted(set(names) - {*_OWN_FILES, *_IGNORED})
    if _ETCD_DIRECTORY in names:
        raise StoreRefused(
            f"data directory {directory} holds the data of an etcd: name an empty directory, and take the "
            "data over with --restore and a file from `etcdctl snapshot save`"
        )
    if strange:
        # It may be somebody's home, or the root of a disk: its permissions are for others to decide.
        event = "the data directory has other files, too"
        log.warning(event, directory=str(directory), file=strange[0], files=len(strange))
    elif found.st_mode & _PRIVATE:
        directory.chmod(0o700)


def _check_files(directory: Path) -> None:
    for name in _OWN_FILES:
        path = directory / name
        if not os.path.lexists(path):
            continue
        found = path.lstat()
        if not stat.S_ISREG(found.st_mode):
            raise StoreRefused(f"{path} is not a regular file")
        _check_owner(path, found)
        if found.st_mode & _PRIVATE:
            path.chmod(0o600)


def _check_owner(path: Path, found: os.stat_result) -> None:
    if found.st_uid != os.geteuid():
        raise StoreRefused(
            f"{path} belongs to user id {found.st_uid}, but raftd runs as user id {os.geteuid()}: "
            "run it as the owner or change the owner"
        )


class DirectoryLock:
    """A lock that the process holds while it uses the directory; LMDB itself would let a second one in.

    `flock` ends with the process, however that ends, so the lock is never stale. The process id in the file
    only serves the message to the second process.
    """

    def __init__(self, directory: Path) -> None:
        """Take the lock or raise `StoreRefused`; never waits."""
        path = directory / LOCK_FILE
        with refused_on_error(directory):
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(path, flags, 0o600)
            try:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
                os.close(self._descriptor)
                raise StoreRefused(
                    f"data directory {directory} is in use by another raftd (process {holder or 'unknown'})"
                ) from None
            if not path.exists() or path.stat().st_ino != os.fstat(self._descriptor).st_ino:
                os.close(self._descriptor)
                raise StoreRefused(f"data directory {directory} was just emptied by another raftd: try again")
            # Fixed width and no truncation, so that it works on a full disk too.
            os.pwrite(self._descriptor, f"{os.getpid():<20}\n".encode(), 0)

    def release(self) -> None:
        os.close(self._descriptor)
