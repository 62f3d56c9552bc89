"""Keeps a program working when its standard error is closed, full, or a broken pipe.

The fast start of `clientctl` imports this module, so it must stay cheap to import.
"""

import io
import os
import select
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, TextIO, cast

from raftd.shared.systems import IS_WINDOWS

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


def write_all(descriptor: int, content: memoryview) -> None:
    """Write all of `content`, at the pace of its reader. Raises OSError."""
    while content:
        try:
            content = content[os.write(descriptor, content) :]
        except BlockingIOError:
            select.select((), (descriptor,), ())


class WholeOutput(io.FileIO):
    """Writes everything, even if its descriptor is non-blocking."""

    def write(self, content: ReadableBuffer) -> int:
        write_all(self.fileno(), view := memoryview(content))
        return view.nbytes


class _Messages(WholeOutput):
    """Ignores write errors, because a message that nobody can read is no reason to abandon the work."""

    def write(self, content: ReadableBuffer) -> int:
        with suppress(OSError):
            super().write(content)
        return memoryview(content).nbytes


def replace_standard_error() -> None:
    """Make `sys.stderr` tolerate errors, unless the program has already replaced it. Call this before
    anything is written."""
    # Standard error was closed, so `print` would write to standard output instead.
    if sys.stderr is None:
        # The file stays open until the process ends, so there is no `with` block.
        sys.stderr = open(_null_descriptor(), "w", errors="backslashreplace", closefd=False)  # noqa: SIM115
    elif sys.stderr is sys.__stderr__ and not IS_WINDOWS:  # the Windows console needs Python's stream
        stream = cast(TextIO, sys.stderr)
        file = _Messages(stream.fileno(), "w", closefd=False)
        # Each line is written in one call, so the lines of programs that share the stream are not
        # interleaved.
        sys.stderr = io.TextIOWrapper(file, stream.encoding, stream.errors, "\n", line_buffering=True)


def _null_descriptor() -> int:
    """Open the null device as descriptor 2. Otherwise the next file to be opened would get that descriptor,
    and libraries would write their messages into it. A closed standard input or output stays closed."""
    descriptor = os.open(os.devnull, os.O_WRONLY)
    if descriptor < 2:
        os.dup2(descriptor, 2)
        os.close(descriptor)
    os.set_inheritable(descriptor := max(descriptor, 2), True)
    return descriptor
