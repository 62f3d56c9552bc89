"""Files that a user names for the output of a program.

A plain file appears when it is whole; until then, and after a failure, there is the old one. A FIFO or a
device is written into, never replaced. A link stays: what it leads to is written. `-` is standard output.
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

_STANDARD_OUTPUT: Final = 1


def names_standard_output(path: str | PathLike[str]) -> bool:
    """Return True for `-`, and for a path such as /dev/stdout to what standard output writes anyway."""
    if os.fspath(path) == "-":
        return True
    try:
        return os.path.samestat(os.stat(path), os.fstat(_STANDARD_OUTPUT))
    except OSError:
        return False


def check_writable(path: str | PathLike[str]) -> None:
    """Raise OSError if a plain file cannot be written there. Others may wait for a reader until they open."""
    if not names_standard_output(path) and _is_plain(Path(path)):
        output = OutputFile(path)
        output.open()
        output.discard()


def write_output(path: str | PathLike[str], content: bytes, mode: int | None = None) -> None:
    """Write a whole file. Raises OSError."""
    with OutputFile(path, mode) as output:
        output.write(content)


class OutputFile:
    """The context of a file that is being written. What raises in it leaves the old file.

    `mode` is that of a plain file; without it, the umask decides. The methods raise OSError. They may wait
    for the reader of a FIFO, in a thread that may be given up.
    """

    def __init__(self, path: str | PathLike[str], mode: int | None = None) -> None:
        self._path = Path(path)
        self._mode = mode
        self._descriptor = -1
        self._unfinished: Path | None = None
        """The plain file, beside its place, until it is whole."""
        self._place = self._path
        self._is_begun = self._is_writing = False

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.finish()
        else:
            self.discard()

    def open(self) -> None:
        """Open what is written into. Has to be called first."""
        if names_standard_output(self._path):
            if sys.stdout is None:
                raise OSError(errno.EBADF, "standard output is closed", str(self._path))
            self._descriptor = os.dup(_STANDARD_OUTPUT)
        elif not _is_plain(self._path):
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_NOCTTY | os.O_CLOEXEC)
        else:
            self._place = Path(os.path.realpath(self._path))
            unfinished = self._place.with_name(f"{self._place.name}.part")
            unfinished.unlink(missing_ok=True)  # of a program that was killed
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(unfinished, flags, 0o666 if self._mode is None else self._mode)
            self._unfinished = unfinished
            if self._mode is not None:
                os.fchmod(self._descriptor, self._mode)

    @property
    def may_start_over(self) -> bool:
        """False if somebody may have read what was written."""
        return self._unfinished is not None or not self._is_begun

    def start_over(self) -> None:
        """Drop what was written."""
        if self._unfinished is not None:
            os.ftruncate(self._descriptor, 0)
            os.lseek(self._descriptor, 0, os.SEEK_SET)

    def write(self, content: bytes) -> None:
        """Write all of it."""
        left = memoryview(content)
        self._is_begun = self._is_writing = True
        try:
            while left:
                left = left[os.write(self._descriptor, left) :]
        finally:
            self._is_writing = False

    def finish(self) -> None:
        """Put a plain file in its place, for good."""
        if self._unfinished is None:
            self._close()
            return
        try:
            os.fsync(self._descriptor)
            if not os.path.samestat(os.fstat(self._descriptor), os.stat(self._unfinished)):
                raise OSError(errno.EBUSY, "another program is writing it as well", str(self._path))
            _put(self._unfinished, self._place)
        finally:
            self.discard()

    def discard(self) -> None:
        """Leave things as they were. Idempotent."""
        unfinished, self._unfinished = self._unfinished, None
        if unfinished is not None:
            with suppress(FileNotFoundError):  # `finish` has moved it to its place
                if os.path.samestat(os.fstat(self._descriptor), os.stat(unfinished)):
                    unfinished.unlink()
        self._close()

    def _close(self) -> None:
        # A thread that was given up still writes there, and must not find another file under this number.
        if self._descriptor >= 0 and not self._is_writing:
            os.close(self._descriptor)
            self._descriptor = -1


def _is_plain(path: Path) -> bool:
    """Return True also for a file that does not exist yet."""
    try:
        return stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError:
        return True


def _put(unfinished: Path, place: Path) -> None:
    try:
        unfinished.replace(place)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        # A container has the file mounted from outside: only its content can be replaced.
        shutil.copyfile(unfinished, place)
