"""Writes user-specified output files safely.

A regular file is replaced atomically once it is complete; until then, and after a failure, the old one
remains. A FIFO or device is written to, never replaced. A symbolic link is kept, and its target is written.
`-` is standard output.
"""

import errno
import os
import shutil
import stat
import sys
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import Final, Self

from clientctl.files.spool import Spool
from raftd.shared.systems import IS_WINDOWS

_STANDARD_OUTPUT: Final = 1
_WRITE_FLAGS: Final = os.O_WRONLY | getattr(os, "O_BINARY", 0) | getattr(os, "O_NOCTTY", 0)
"""Without O_BINARY, Windows would turn each line feed into two bytes."""


def names_standard_output(path: str | PathLike[str]) -> bool:
    """Return True for `-`, and for a path such as /dev/stdout that refers to the same file as standard
    output."""
    if os.fspath(path) == "-":
        return True
    try:
        status = os.stat(path)
        # Windows gives all devices and pipes the number 0, so they cannot be told apart.
        return status.st_ino != 0 and os.path.samestat(status, os.fstat(_STANDARD_OUTPUT))
    except OSError:
        return False


def check_writable(path: str | PathLike[str]) -> None:
    """Raise OSError if a regular file cannot be written at `path`. Other file types are not checked, because
    opening them may block."""
    if not names_standard_output(path) and _is_regular(Path(path)):
        output = OutputFile(path)
        output.open()
        output.discard()


def write_output(path: str | PathLike[str], content: bytes, mode: int | None = None) -> None:
    """Write a whole file. Raises OSError."""
    with OutputFile(path, mode) as output:
        output.write(content)


class OutputFile:
    """A context manager for writing a file. An exception in the block leaves the old file in place.

    `mode` applies to a regular file, except on Windows; the default follows the umask. Methods may raise
    OSError. They may block while a FIFO's reader is slow, and are therefore written to be safe in a thread
    that the caller abandons.
    """

    def __init__(self, path: str | PathLike[str], mode: int | None = None) -> None:
        self._path = Path(path)
        self._mode = mode
        self._descriptor = -1
        self._temporary: Path | None = None
        """The temporary file next to the target, until it is complete."""
        self._target = self._path
        self._has_written = self._is_writing = False
        self._spool = Spool()

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.finish()
        else:
            self.discard()

    def open(self) -> None:
        """Open the output. Must be called first."""
        if names_standard_output(self._path):
            if sys.stdout is None:
                raise OSError(errno.EBADF, "standard output is closed", str(self._path))
            self._descriptor = os.dup(_STANDARD_OUTPUT)
        elif not _is_regular(self._path):
            self._descriptor = os.open(self._path, _WRITE_FLAGS)
        else:
            self._target = Path(os.path.realpath(self._path))
            temporary = self._target.with_name(f"{self._target.name}.part")
            temporary.unlink(missing_ok=True)  # left by a process that was killed
            flags = _WRITE_FLAGS | os.O_CREAT | os.O_EXCL  # O_EXCL never follows a symbolic link
            self._descriptor = os.open(temporary, flags, 0o666 if self._mode is None else self._mode)
            self._temporary = temporary
            if self._mode is not None and not IS_WINDOWS:
                os.fchmod(self._descriptor, self._mode)

    @property
    def may_start_over(self) -> bool:
        """False if a reader may already have seen some of the output."""
        return self._temporary is not None or not self._has_written

    def start_over(self) -> None:
        """Discard what was written so far."""
        if self._temporary is not None:
            os.ftruncate(self._descriptor, 0)
            os.lseek(self._descriptor, 0, os.SEEK_SET)

    def write(self, content: bytes) -> None:
        """Write all of `content`, or queue it for a slow reader."""
        self._has_written = self._is_writing = True
        try:
            self._spool.write(self._descriptor, content)
        finally:
            self._is_writing = False

    def finish(self) -> None:
        """Sync a regular file and move it into place, or close any other output."""
        if self._temporary is None:
            try:
                self._spool.drain()
            finally:
                self._close()
            return
        try:
            os.fsync(self._descriptor)
            if not self._prepare_to_move(self._temporary):
                raise OSError(errno.EBUSY, "another program is also writing to it", str(self._path))
            move_into_place(self._temporary, self._target)
        finally:
            self.discard()

    def discard(self) -> None:
        """Delete the temporary file, if any, and close the output. Idempotent."""
        temporary, self._temporary = self._temporary, None
        if temporary is not None:
            with suppress(FileNotFoundError):  # `finish` has already renamed it
                if self._prepare_to_move(temporary):
                    temporary.unlink()
        self._close()

    def _prepare_to_move(self, temporary: Path) -> bool:
        """Prepare to rename or delete the temporary file. Return False if that is not possible: another
        program has replaced the file, or on Windows, an abandoned thread is still writing to it."""
        if IS_WINDOWS:
            # Windows lets no program rename or delete an open file. So the file cannot have been replaced,
            # and we must close it first.
            self._close()
            return not self._is_writing
        return os.path.samestat(os.fstat(self._descriptor), os.stat(temporary))

    def _close(self) -> None:
        # An abandoned thread may still be writing, so the descriptor must not be reused for another file.
        if self._descriptor >= 0 and not self._is_writing:
            descriptor, self._descriptor = self._descriptor, -1
            self._spool.close(descriptor)


def _is_regular(path: Path) -> bool:
    """True for a regular file, or one that does not exist yet."""
    try:
        return stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError:
        return True


def move_into_place(temporary: Path, target: Path) -> None:
    """Replace `target` by a complete file that has been synced, atomically and durably. Raises OSError."""
    try:
        temporary.replace(target)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        # The file is bind-mounted into a container, so only its content can be replaced.
        shutil.copyfile(temporary, target)
        sync(target)
    else:
        sync(target.parent)


def sync(path: Path) -> None:
    """Make a file's content or a directory's entries durable, where the system offers a way."""
    if IS_WINDOWS:
        return
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except PermissionError:  # a drop box, which may be written but not read
        os.sync()
        return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network file systems sync no directory
            raise
    finally:
        os.close(descriptor)
