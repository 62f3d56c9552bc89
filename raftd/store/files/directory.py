"""The data directory at the file system level: file names, owner, permissions and lock.

An unsuitable directory is refused with a one-line error (security checklist 14). It is unsuitable if it
belongs to a user other than this one or root, is unreadable, holds etcd's data, or is in use by another
raftd. `Store.open` runs these checks before LMDB touches the directory.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.store.errors import StoreRefused
from raftd.store.files.disk_usage import NO_SPACE, disk_full
from raftd.store.files.etcd_directory import ETCD_DIRECTORY, IMPORTED_DIRECTORY, is_fresh_restore

log = get_logger()

LOG_FILE = "log.mdb"
DATA_FILE = "data.mdb"
JOURNAL_FILE = "log.journal"
SNAPSHOT_FILE = "snapshot.mdb"
"""A staged snapshot, which replaces `DATA_FILE` at the next start (`raftd.store.snapshot`)."""
SNAPSHOT_PART_FILE = "snapshot.part"
READERS_SUFFIX = "-lock"
"""The suffix of the file in which LMDB keeps a database's reader table."""
SIZE_SUFFIX = "-size"
LOCK_FILE = "LOCK"
FENCE_FILE = "FENCED"
FORCED_NEW_CLUSTER_FILE = "ALONE"
"""This file exists after --force-new-cluster, until a start without that flag."""
CORRUPT_FILE = "CORRUPT"
"""This file exists while the member has a CORRUPT alarm, meaning that its data differs from the other
members'."""
REPLACED_FILE = "replaced.db"
"""A backup of the tables, made when they were last replaced because they differed from the majority's."""
FIRST_START_FILE = "FIRST-START"
"""This file exists while the first start is in progress."""
FORMER_MEMBER_FILE = "FORMER-MEMBER"
"""This file exists once a node has deleted a member's data in order to join its cluster again. It is not
deleted with the data."""
SPLIT_OFF_FILE = "SPLIT-OFF"
"""This file exists once the member has raised `SplitOff`. Without the file, the member would serve again
after each restart, until the other members reach it."""
EXPECTED_ELSEWHERE_FILE = "EXPECTED-ELSEWHERE"
"""This file exists once a node has learnt that it has taken the place of another cluster's member
(`raftd.lifecycle.former_cluster`)."""
NO_DATA_FILE = "NO-DATA"
"""This file exists while the directory has neither a cluster nor a restored snapshot, so that `clientctl
deliver` can recognize an empty node without opening the databases."""
RESTORED_MEMBERS_FILE = "RESTORED-MEMBERS"
"""Contains the value of --initial-cluster that `snapshot restore` was given; empty if there was none. It is
not deleted with a member's data."""
RESTORED_FROM_FILE = "RESTORED-FROM"
"""Identifies the snapshot that was last restored here: its digest in hexadecimal, a space, and its path. It
is not deleted with a member's data."""
RETENTION_FILE = "retention"
RETENTION_PART_FILE = "retention.part"
"""The ages of revisions (`raftd.duties.retention_file`), and the temporary file in which they are
rewritten."""
NEW_CLUSTER_FILE = "NEW-CLUSTER"
FORCE_REQUEST_FILE = "FORCE-NEW-CLUSTER"
"""An operator creates one of these two files to let the next start bootstrap a cluster, or force a new one.
The files may belong to any user, and the node deletes them when it has acted on them."""

_DATABASE_FILES = (LOG_FILE, DATA_FILE)
_OWN_FILES = (
    *(file + suffix for file in _DATABASE_FILES for suffix in ("", READERS_SUFFIX, SIZE_SUFFIX)),
    *(JOURNAL_FILE, JOURNAL_FILE + SIZE_SUFFIX, LOCK_FILE, FENCE_FILE, FIRST_START_FILE),
    *(SNAPSHOT_FILE, SNAPSHOT_PART_FILE, FORCED_NEW_CLUSTER_FILE, CORRUPT_FILE, REPLACED_FILE),
    *(RETENTION_FILE, RETENTION_PART_FILE, EXPECTED_ELSEWHERE_FILE),
    *(FORMER_MEMBER_FILE, SPLIT_OFF_FILE, NO_DATA_FILE, RESTORED_MEMBERS_FILE, RESTORED_FROM_FILE),
    *(
        file + suffix
        for file in (SNAPSHOT_PART_FILE, SNAPSHOT_FILE)
        for suffix in (READERS_SUFFIX, SIZE_SUFFIX)
    ),
)
_TOLERATED_ENTRIES = ("lost+found", ETCD_DIRECTORY, IMPORTED_DIRECTORY, NEW_CLUSTER_FILE, FORCE_REQUEST_FILE)
"""Directory entries that do not count as unrelated files: what the root of an empty file system contains,
what a restore by etcd's tools leaves, and the operator's request files."""

_GROUP_AND_OTHER_BITS = 0o077


def resolve_symlink(directory: Path) -> Path:
    """Return the directory's absolute path, or its target if it is a symlink. Raises `StoreRefused`."""
    directory = directory.absolute()
    if not directory.is_symlink():
        return directory
    target = directory.resolve()
    with refused_on_error(directory):
        if not file_exists(target):  # a disk may be missing; do not create an empty directory
            raise StoreRefused(f"data directory {directory} is a link to {target}, which does not exist")
    return target


def prepare_directory(directory: Path) -> None:
    """Create the directory if needed, check it, and restrict it to its owner. Raises `StoreRefused`."""
    with refused_on_error(directory):
        missing_parents = [path for path in directory.parents if not file_exists(path)]
        if not os.path.lexists(directory):
            directory.parent.mkdir(parents=True, exist_ok=True)
            directory.mkdir(mode=0o700)
        for path in missing_parents:
            sync_directory(path.parent)
        _check_directory(directory)
        _check_files(directory)


@contextmanager
def refused_on_error(directory: Path) -> Iterator[None]:
    """Convert an OSError into a `DiskFull` or a `StoreRefused` that names the directory."""
    try:
        yield
    except OSError as error:
        if error.errno in NO_SPACE:
            raise disk_full(directory, error) from error
        path = error.filename if isinstance(error.filename, str) else str(directory)
        raise StoreRefused(f"cannot use data directory {directory}: {path}: {error.strerror}") from error


def begin_first_start(directory: Path) -> None:
    """If the directory has no databases, mark it as being initialized until `end_first_start`.

    A crash or power loss may leave half-written databases. If the marker file is still there at the next
    start, the databases are deleted and recreated. This is safe because no other node learns of a member
    before its first start completes.
    """
    with refused_on_error(directory):
        marker = directory / FIRST_START_FILE
        # A journal without databases may hold acknowledged writes, so keep it. Opening the store then fails.
        data_files = (*_DATABASE_FILES, JOURNAL_FILE)
        if not file_exists(marker) and any(file_exists(directory / name) for name in data_files):
            return
        marker.touch(mode=0o600)
        sync_directory(directory)
        _remove_all_but(directory, LOCK_FILE, FENCE_FILE, FIRST_START_FILE)


def end_first_start(directory: Path) -> None:
    """Remove the marker file, and sync the directory and its parent, since LMDB syncs only file contents.
    Does nothing on later starts."""
    with refused_on_error(directory):
        marker = directory / FIRST_START_FILE
        if not file_exists(marker):
            return
        marker.unlink()
        sync_directory(directory)
        try:
            sync_directory(directory.parent)  # the directory's creator may not have synced it
        except PermissionError:
            os.sync()


def mark_directory(directory: Path, name: str) -> None:
    """Create an empty file durably."""
    with refused_on_error(directory):
        (directory / name).touch(mode=0o600)
        sync_directory(directory)


def unmark_directory(directory: Path, name: str) -> None:
    """Delete a file durably, if it exists."""
    with refused_on_error(directory), suppress(FileNotFoundError):
        (directory / name).unlink()
        sync_directory(directory)


def empty(directory: Path) -> None:
    """Delete all data and the lock file. The caller must hold the lock."""
    with refused_on_error(directory):
        _remove_all_but(directory, FENCE_FILE)


def _remove_all_but(directory: Path, *kept: str) -> None:
    for name in set(_OWN_FILES) - {*kept, FORMER_MEMBER_FILE, RESTORED_MEMBERS_FILE, RESTORED_FROM_FILE}:
        (directory / name).unlink(missing_ok=True)


def sync_file(descriptor: int) -> None:
    """Make the data and metadata of an open file durable. On macOS that takes F_FULLFSYNC, because `fsync`
    leaves them in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Some network file systems have only `fsync`. After any other error, falling back to `fsync`
            # could hide that data was lost.
            if error.errno != errno.ENOTSUP:
                raise
    os.fsync(descriptor)


_fdatasync: Final[Callable[[int], None]] = (
    os.fdatasync if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC") else sync_file
)


def sync_data(descriptor: int) -> None:
    """Sync the data of an open file, with `fdatasync` where that makes it durable."""
    try:
        _fdatasync(descriptor)
    except OSError as error:
        raise _failed_sync(error) from None


def sync_directory(directory: Path) -> None:
    """Make a directory's entries durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    except OSError as error:
        raise _failed_sync(error) from None
    finally:
        os.close(descriptor)


def _failed_sync(error: OSError) -> OSError:
    """Return the error to raise for a failed sync. A lack of space, as on a thinly provisioned volume,
    becomes EIO: unlike a refused write, a failed sync has lost data that the page cache still shows."""
    return OSError(errno.EIO, f"a sync failed: {error.strerror}") if error.errno in NO_SPACE else error


def refuse_etcd_data(directory: Path) -> None:
    """Raise `StoreRefused` if an etcd has run in the directory. Raises OSError."""
    if ETCD_DIRECTORY in os.listdir(directory) and not is_fresh_restore(directory / ETCD_DIRECTORY):
        raise StoreRefused(
            f"data directory {directory} contains etcd data: specify an empty directory, and import the "
            "data with --restore and a file from `etcdctl snapshot save`"
        )


def _check_directory(directory: Path) -> None:
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode):
        raise StoreRefused(f"data directory {directory} is not a directory")
    belongs_to_root = status.st_uid == 0
    # A container's volume belongs to root, and is writable by the container's group or by everybody.
    is_volume = belongs_to_root and os.geteuid() != 0 and os.access(directory, os.W_OK, effective_ids=True)
    if not is_volume:
        _check_owner(directory, status)
    names = os.listdir(directory)
    unrelated_files = sorted(set(names) - {*_OWN_FILES, *_TOLERATED_ENTRIES})
    refuse_etcd_data(directory)
    if unrelated_files:
        # It may be a home directory or the root of a disk, so leave its permissions alone.
        event = "the data directory contains unrelated files"
        log.warning(event, directory=str(directory), file=unrelated_files[0], files=len(unrelated_files))
    elif status.st_mode & _GROUP_AND_OTHER_BITS and not is_volume:
        directory.chmod(0o700)


def _check_files(directory: Path) -> None:
    for name in _OWN_FILES:
        path = directory / name
        if not os.path.lexists(path):
            continue
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode):
            raise StoreRefused(f"{path} is not a regular file")
        _check_owner(path, status)
        if status.st_mode & _GROUP_AND_OTHER_BITS:
            path.chmod(0o600)


def _check_owner(path: Path, status: os.stat_result) -> None:
    if status.st_uid != os.geteuid():
        raise StoreRefused(
            f"{path} belongs to user id {status.st_uid}, but raftd runs as user id {os.geteuid()}: "
            "run it as the owner or change the owner"
        )


class DirectoryLock:
    """An exclusive lock on the data directory; LMDB itself would admit a second process.

    The kernel releases a `flock` however the process ends, so the lock is never stale. The process id in the
    file is only used in the second process's error message.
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
            if not file_exists(path) or path.stat().st_ino != os.fstat(self._descriptor).st_ino:
                os.close(self._descriptor)
                raise StoreRefused(f"data directory {directory} was just emptied by another raftd: try again")
            with suppress(OSError):  # the next write reports a full or failing disk
                os.pwrite(self._descriptor, f"{os.getpid():<20}\n".encode(), 0)

    def release(self) -> None:
        os.close(self._descriptor)
