"""The volume of a backup in a directory: its free space, its uploaders, the record of its size limit, and the
space that a restore would need there. That last figure is an estimate, and is used only for warnings."""

import fcntl
import os
import sys
from contextlib import suppress
from struct import Struct
from typing import Final

from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import Damaged
from clientctl.tools.backup.objects import Entry
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.scratch import shares_volume
from clientctl.tools.backup.size_limit import Record, Usage, size_on_disk
from clientctl.tools.backup.storage.directory import Directory

LIMIT_FILE: Final = "size-limit"
_GZIP_SIZE_BYTES: Final = 4
"""A gzip file ends with the size of its content, modulo 4 GiB."""
_LOCK: Final = Struct("h30x")
"""Linux's `struct flock` for a whole file, for use with `fcntl`. Unlike `flock()`, `fcntl` can test for the
locks of other processes without giving up its own, and it lets nobody lock a directory for writing."""


class Volume:
    """The file system that holds a backup directory. All methods block, and may raise StorageError or
    OSError."""

    def __init__(self, directory: Directory) -> None:
        self.path = directory.path
        self.snapshot_bytes = 0
        """The uncompressed size of the last snapshot that was fetched. A gzip file records this size only
        modulo 4 GiB."""
        self._repository = Repository(directory)
        self._unpacked_bytes: dict[Entry, int] = {}
        self._descriptor: int | None = None

    def join(self) -> None:
        """Hold a read lock on the directory until `leave`, which shows other uploaders that this one is
        running."""
        with suppress(OSError):
            descriptor = os.open(self.path, os.O_RDONLY)  # reopen: the directory may have been replaced
            if sys.platform == "linux":
                with suppress(OSError):
                    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _LOCK.pack(fcntl.F_RDLCK))
            self.leave()
            self._descriptor = descriptor

    def is_alone(self) -> bool:
        """True if no other uploader can be running."""
        self.join()
        with suppress(OSError):
            # Trust the locks only on a block device. A network file system hides the locks of other machines.
            if sys.platform == "linux" and self._descriptor and os.major(os.fstat(self._descriptor).st_dev):
                found = fcntl.fcntl(self._descriptor, fcntl.F_OFD_GETLK, _LOCK.pack(fcntl.F_WRLCK))
                return _LOCK.unpack(found) == (fcntl.F_UNLCK,)
        return False

    def leave(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = None

    def usage(self) -> Usage | None:
        """Return None if the file system reports no size, as some network file systems do."""
        disk = os.statvfs(self.path)
        if not (total_bytes := disk.f_blocks * disk.f_frsize):
            return None
        free_bytes = disk.f_bavail * disk.f_frsize
        return Usage(total_bytes, free_bytes, total_bytes // disk.f_files if disk.f_files > 0 else 0)

    def read_record(self) -> Record:
        """Return an empty record if the file is missing or unreadable."""
        with suppress(OSError, ValueError):
            limit_bytes, file_bytes_min, until_ms = map(int, (self.path / LIMIT_FILE).read_bytes().split())
            return Record(limit_bytes, file_bytes_min, until_ms)
        return Record()

    def write_record(self, record: Record) -> None:
        """Store the record, if there is space for it."""
        if record.default_limit_bytes is None or record == self.read_record():
            return
        # The file is overwritten in place and has a fixed length, so that a full disk cannot leave it empty.
        with (
            suppress(OSError),
            open(os.open(self.path / LIMIT_FILE, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file,
        ):
            file.write(" ".join(f"{number:020}" for number in record).encode() + b"\n")
            file.truncate()

    def work_bytes(self, timeline: Timeline) -> int:
        """Estimate the space needed to store the next snapshot, verify it, and run a restore at the same
        time."""
        if not timeline.snapshots:
            return 0
        base, known = timeline.snapshots[-1], self._unpacked_bytes
        chain = [base, *(segment for segment in timeline.segments if segment.revision > base.revision)]
        if not shares_volume(self.path):
            return size_on_disk(chain)  # this volume receives only the next compressed snapshot
        sizes = {entry: known.get(entry) or self._unpacked_size(entry) for entry in chain}
        self._unpacked_bytes = sizes
        replayed_bytes = sum(sizes.values()) + max(0, self.snapshot_bytes - sizes[base])
        return config.REPLAY_COPIES * replayed_bytes + base.size_bytes

    def _unpacked_size(self, entry: Entry) -> int:
        with suppress(Damaged, OSError), (self.path / entry.name).open("rb") as file:
            self._repository.check(entry)  # a damaged file may end with any number
            file.seek(-_GZIP_SIZE_BYTES, os.SEEK_END)
            return max(entry.size_bytes, int.from_bytes(file.read(), "little"))
        return entry.size_bytes
