"""Records the length of a database file to detect truncation, and preallocates space.

LMDB reads through a memory map, so reading past the end of a truncated file kills the process with SIGBUS at
every start. An LMDB file never shrinks. So a small sidecar file records the length after each commit that
grew the database, and a truncation can be reported with a clear error. The sidecar is not synced: after a
power loss its value may be too low, but never too high.

Syncing a file that has grown also writes its inode and, on most file systems, the file system's own journal.
That is up to a third of the sync time. To avoid it, the journal file of the Raft log is preallocated with
zeros.
"""

import os
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Final

from raftd.shared.existence import file_exists
from raftd.store.errors import Damaged
from raftd.store.files.directory import SIZE_SUFFIX, refused_on_error, sync_data
from raftd.store.files.disk_usage import NO_SPACE
from raftd.store.limits import PREALLOCATE_BYTES

_WIDTH = 20
PREALLOCATE_BELOW_BYTES: Final = 3 * PREALLOCATE_BYTES // 4
"""More space is preallocated when less than this is left. The preallocated space is the journal's reserve for
a full disk."""


class FileSize:
    """The recorded length of one database file."""

    def __init__(self, directory: Path, file: str) -> None:
        """Raise `Damaged` if the file is shorter than recorded. Call this before LMDB opens the file."""
        self._database = directory / file
        with refused_on_error(directory):
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(directory / (file + SIZE_SUFFIX), flags, 0o600)
            text = os.pread(self._descriptor, _WIDTH, 0)
            # Ignore a sidecar that is not a number; the database has its own checksums.
            self._known_bytes = int(text) if text.strip().isdigit() else 0
            found_bytes = self._database.stat().st_size if file_exists(self._database) else 0
        if found_bytes < self._known_bytes:
            os.close(self._descriptor)
            raise Damaged(
                f"{self._database} is {found_bytes} bytes long, but was {self._known_bytes}: it was "
                "truncated or replaced; put the whole directory back as it was, or continue without this "
                "member"
            )
        with refused_on_error(directory):
            # Keep the directory open, because its path may later lead to another member's files.
            self._directory = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    @property
    def is_recorded(self) -> bool:
        """True if this program has committed to the file before."""
        return self._known_bytes > 0

    def pad_to(self, used_bytes: int) -> None:
        """Pad the file with zeros up to the last page that LMDB may read, so that lost pages show up as
        corruption and not as SIGBUS. A short file alone proves nothing, because LMDB does not write trailing
        free pages."""
        with suppress(OSError):  # if this fails, the first commit fails too, and reports it
            if self._length() < used_bytes:
                with self._open() as file:  # use `ftruncate`, which the tests' power-loss model can see
                    file.truncate(used_bytes)

    def record_length(self) -> None:
        """Record the current length. Call this after a sync has made the length durable. A full disk is
        ignored here, because the commit itself has succeeded."""
        found_bytes = self._length()
        if found_bytes > self._known_bytes:
            try:
                os.pwrite(self._descriptor, f"{found_bytes:<{_WIDTH}}\n".encode(), 0)
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            self._known_bytes = found_bytes

    def needs_preallocation(self, used_bytes: int) -> bool:
        """True if little preallocated space is left beyond `used_bytes`."""
        return self._known_bytes - used_bytes < PREALLOCATE_BELOW_BYTES

    def preallocate(self, used_bytes: int) -> None:
        """Extend the file if little space is left beyond `used_bytes`. The writing thread calls this between
        transactions. Raises OSError, except on a full disk, which the commit that needs the space will
        report."""
        if not self.needs_preallocation(used_bytes):
            return
        with self._open() as database:
            database.seek(0, os.SEEK_END)
            try:
                database.write(bytes(PREALLOCATE_BYTES))
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                return
            sync_data(database.fileno())
        self.record_length()

    def _length(self) -> int:
        return os.stat(self._database.name, dir_fd=self._directory).st_size

    def _open(self) -> FileIO:
        return FileIO(os.open(self._database.name, os.O_RDWR | os.O_CLOEXEC, dir_fd=self._directory), "r+")

    def close(self) -> None:
        os.close(self._descriptor)
        os.close(self._directory)
