"""Writes the lines of an export so that `import` rejects the file unless it is complete.

The format has no end marker, so any sequence of complete lines looks like a complete export. Every write
except the last therefore stops in the middle of a line, so that a killed export leaves an incomplete line. An
export that fails appends a line that says so.
"""

import os
import select
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Self

from clientctl.cli.output.streams import NotShown, write

_LINE_END: Final = b"}\n"
_INCOMPLETE: Final = b'{"error": "the export has failed here, so it is incomplete"}\n'
_ATOMIC_WRITE_BYTES: Final = getattr(select, "PIPE_BUF", 4096)
"""A write of at most this size to a pipe is atomic. A larger write could be cut off exactly at the end of a
line, and the export would look complete."""


class ExportOutput:
    """A context manager that writes an export to standard output. The export is complete if the block ends
    without an exception. Raises `NotShown`."""

    def __enter__(self) -> Self:
        self._held_back = b""
        self._file = _OutputFile.if_any()
        return self

    def add(self, lines: Sequence[bytes]) -> None:
        """Write lines, which are JSON objects without a newline."""
        if not lines:
            return
        # Hold back the closing brace of the last line until the next write.
        data = (self._held_back + b"\n".join(lines)).removesuffix(b"}")
        start, self._held_back = 0, _LINE_END
        while start < len(data):
            end = start + _ATOMIC_WRITE_BYTES
            # If this write would end at the end of a line, end it before the closing brace instead.
            if (line_end := data.find(_LINE_END, end - len(_LINE_END), end + 1)) >= 0:
                end = line_end
            write(data[start:end])
            start = end

    def __exit__(self, _: object, failure: BaseException | None, __: object) -> None:
        has_write_failed = isinstance(failure, NotShown)
        try:
            if not has_write_failed:
                write(self._held_back + (b"" if failure is None else _INCOMPLETE))
        except NotShown:
            has_write_failed = True
            if failure is None:
                raise
        finally:
            if self._file is not None:
                self._file.close(has_write_failed=has_write_failed)


class _OutputFile:
    """The regular file behind standard output. A full disk can truncate the export anywhere, even exactly
    after a line."""

    @classmethod
    def if_any(cls) -> Self | None:
        with suppress(OSError, ValueError):  # a program may have replaced the stream by one in memory
            if sys.stdout is not None and stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
                return cls(sys.stdout.fileno())
        return None

    def __init__(self, descriptor: int) -> None:
        self._descriptor = os.dup(descriptor)  # a failed `write` closes the original
        self._initial_bytes = os.fstat(descriptor).st_size

    def close(self, *, has_write_failed: bool) -> None:
        """If a write has failed, remove the export from the file, which makes room for the line that reports
        the failure."""
        with suppress(OSError):  # the original failure is reported instead
            if has_write_failed:
                os.ftruncate(self._descriptor, self._initial_bytes)
                os.lseek(self._descriptor, 0, os.SEEK_END)
                os.write(self._descriptor, _INCOMPLETE)
        os.close(self._descriptor)
