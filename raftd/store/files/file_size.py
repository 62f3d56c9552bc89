"""The length of a database file: remembered, so that a file that was cut short is noticed, and extended ahead
of its use.

LMDB reads through a memory map: beyond the end of a truncated file that is SIGBUS and the end of the process,
again at each start (hazards 70, 75). An LMDB file never shrinks, so a small file beside it that remembers the
length after each commit that changed it is enough to refuse in one line instead. That file is not synced:
after a power loss it may remember less, never more.

A sync of a file that has become longer takes the inode along, and on most file systems a journal. Zeros
written ahead spare the log's journal that: up to a third of the time.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from raftd.store.errors import Damaged
from raftd.store.files.directory import SIZE_SUFFIX, refused_on_error, sync_data
from raftd.store.limits import PREALLOCATE_BYTES

_WIDTH = 20


class FileSize:
    """The remembered length of one database file."""

    def __init__(self, directory: Path, file: str) -> None:
        """Compare the file's length with the remembered one; raises `Damaged`. To be called before LMDB
        opens the file."""
        self._database = directory / file
        with refused_on_error(directory):
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(directory / (file + SIZE_SUFFIX), flags, 0o600)
            text = os.pread(self._descriptor, _WIDTH, 0)
            # A text that is not a number says nothing; the database has its own checksums.
            self._known_bytes = int(text) if text.strip().isdigit() else 0
            found_bytes = self._database.stat().st_size if self._database.exists() else 0
        if found_bytes < self._known_bytes:
            os.close(self._descriptor)
            raise Damaged(
                f"{self._database} is {found_bytes} bytes long, but was {self._known_bytes}: it was cut "
                "short or replaced; put the whole directory back as it was, or go on without this member"
            )

    @property
    def is_noted(self) -> bool:
        """True if this program has committed to the file before."""
        return self._known_bytes > 0

    def cover(self, used_bytes: int) -> None:
        """Pad the file with zeros up to the last page that LMDB may read, so that lost pages read as damage
        and not as SIGBUS. A shorter file alone proves nothing: LMDB does not write free pages at the end."""
        with suppress(OSError):  # Then the first commit fails too, and reports it.
            if os.stat(self._database).st_size < used_bytes:
                with open(self._database, "r+b") as file:  # the model of power losses sees `ftruncate` only
                    file.truncate(used_bytes)

    def note(self) -> None:
        """Remember the present length, after a commit whose sync has made it durable."""
        found_bytes = os.stat(self._database).st_size
        if found_bytes > self._known_bytes:
            os.pwrite(self._descriptor, f"{found_bytes:<{_WIDTH}}\n".encode(), 0)
            self._known_bytes = found_bytes

    def needs_preallocation(self, used_bytes: int) -> bool:
        """True if little room is left beyond `used_bytes`."""
        return self._known_bytes - used_bytes < PREALLOCATE_BYTES // 4

    def preallocate(self, used_bytes: int) -> None:
        """Extend the file if little room is left beyond `used_bytes`, between two transactions of the thread
        that writes. Raises OSError, except for a full disk: the commit that needs the room will report
        that."""
        if not self.needs_preallocation(used_bytes):
            return
        with open(self._database, "r+b", buffering=0) as database:
            database.seek(0, os.SEEK_END)
            try:
                database.write(bytes(PREALLOCATE_BYTES))
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                return
            sync_data(database.fileno())
        self.note()

    def close(self) -> None:
        os.close(self._descriptor)
