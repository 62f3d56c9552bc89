"""Writing to standard output and standard error, and the exit statuses."""

import errno
import os
import sys
from typing import Final, Self

from raftd.shared.systems import IS_WINDOWS

DONE: Final = 0
NEGATIVE: Final = 1
"""A key is absent, a condition is false, or a check has failed."""
USAGE: Final = 2
NOT_DONE: Final = 3
UNKNOWN: Final = 4
NOT_SHOWN: Final = 5
"""The operation succeeded, but its result could not be written to standard output."""
INTERRUPTED: Final = 130
ETCDCTL_ERROR: Final = 1
"""etcdctl's status for all errors other than usage errors."""
ETCDCTL_BAD_CONNECTION: Final = 2
ETCDCTL_INVALID_INPUT: Final = 3
ETCDCTL_BAD_FEATURE: Final = 4
ETCDCTL_INTERRUPTED: Final = 5
"""The server cancelled a watch, or a snapshot could not be saved."""
ETCDCTL_BAD_ARGUMENTS: Final = 128
COMMAND_NOT_RUN: Final = 127
"""The shell's exit status for a command that cannot be run."""

_RED_ERROR: Final = "\x1b[31mError:\x1b[0m"


class Interrupted(Exception):
    """The user pressed Ctrl-C. The text, if any, describes what is known about the outcome."""

    @classmethod
    def during(cls, *, writes: bool) -> Self:
        """Return the exception for an operation that was in flight."""
        write_outcome = "outcome unknown: the write may or may not have happened"
        return cls(f"interrupted; {write_outcome if writes else 'nothing was changed'}")


class NotShown(Exception):
    """The command succeeded, but its result cannot be written to standard output.

    `text` is the reason. It is empty if the reader closed the pipe, which is not an error.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def write_line(text: str) -> None:
    """Write a line to standard output, preserving non-UTF-8 bytes from arguments.

    Raises `NotShown`.
    """
    write(f"{text}\n".encode("utf-8", "surrogateescape"))


def write(data: bytes) -> None:
    """Write bytes to standard output. Raises `NotShown`."""
    try:
        # It is None if standard output was closed before this program started.
        if sys.stdout is None:
            raise NotShown("standard output is closed")
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except OSError as error:
        # Otherwise the interpreter would try to flush the rest on exit, and print a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        # Windows reports a pipe that its reader has closed as an invalid argument.
        broken_pipe = isinstance(error, BrokenPipeError) or (IS_WINDOWS and error.errno == errno.EINVAL)
        raise NotShown("" if broken_pipe else f"standard output: {error.strerror}") from None


def say(text: str) -> None:
    """Write a message to standard error."""
    print(text, file=sys.stderr)


def is_read_by_person(*, as_etcdctl: bool) -> bool:
    """True if hints are wanted: the output goes to a terminal, and need not be exactly etcdctl's."""
    streams = (sys.stdout, sys.stderr)
    return not as_etcdctl and all(stream is not None and stream.isatty() for stream in streams)


def say_error(text: str) -> None:
    """Write an error message to standard error. `Error:` is red on a terminal, unless NO_COLOR is set."""
    red = sys.stderr.isatty() and not os.environ.get("NO_COLOR")
    say(f"{_RED_ERROR if red else 'Error:'} {text}")
