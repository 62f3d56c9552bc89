"""Writing to standard output and standard error, and the exit statuses."""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final, Self, TextIO

from raftd.shared.systems import IS_WINDOWS
lazy from clientctl.files.spool import Spool

DONE: Final = 0
NEGATIVE: Final = 1
"""A key is absent, a condition is false, or a check has failed."""
USAGE: Final = 2
NOT_DONE: Final = 3
UNKNOWN: Final = 4
NOT_SHOWN: Final = 5
"""The operation succeeded, but its result could not be written to standard output."""
WAIT_EXPIRED: Final = 75
"""A lock or a leadership was still taken after --wait. It is EX_TEMPFAIL, which few commands use."""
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

INTERRUPTED_DRAIN_S: Final = 0.2
"""How long an interrupted command waits for the reader of its last output."""

_spool: Final[ContextVar[Spool | None]] = ContextVar("spool", default=None)
_RED_ERROR: Final = "\x1b[31mError:\x1b[0m"


def is_interrupt(error: BaseException) -> bool:
    """True for KeyboardInterrupt, including inside an exception group from a Trio nursery."""
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(KeyboardInterrupt) is not None
    return isinstance(error, KeyboardInterrupt)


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
    # `sys.stdout` is None if standard output was closed before this program started.
    if sys.stdout is None:
        raise NotShown("standard output is closed")
    with _reporting_failure():
        if not _try_spool(sys.stdout, data):
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()


@contextmanager
def spooled() -> Iterator[None]:
    """Let `write` and `say` queue their output for a slow reader, and wait for it only at the end of the
    block. Raises `NotShown`."""
    spool = Spool()
    token = _spool.set(spool)
    try:
        yield
    except BaseException as error:
        with suppress(OSError):
            spool.drain(INTERRUPTED_DRAIN_S if isinstance(error, Interrupted | KeyboardInterrupt) else None)
        raise
    else:
        drain()
    finally:
        _spool.reset(token)


def drain(timeout_s: float | None = None) -> None:
    """Wait until the queued output has been written, or the timeout has passed. Raises `NotShown`."""
    if spool := _spool.get():
        with _reporting_failure():
            spool.drain(timeout_s)


def _try_spool(stream: TextIO | None, data: bytes) -> bool:
    """Return False if the caller must write to the stream itself. Raises OSError."""
    if (spool := _spool.get()) is None or stream is None:
        return False
    if IS_WINDOWS and stream.isatty():  # only Python's own stream encodes text for the console
        return False
    try:
        descriptor = stream.fileno()
    except ValueError:  # a program has replaced the stream by one in memory
        return False
    spool.write(descriptor, data, is_optional=stream is not sys.stdout)
    return True


@contextmanager
def _reporting_failure() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        # Otherwise the interpreter would try to flush the rest on exit, and print a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        # Windows reports a pipe that its reader has closed as an invalid argument.
        broken_pipe = isinstance(error, BrokenPipeError) or (IS_WINDOWS and error.errno == errno.EINVAL)
        raise NotShown("" if broken_pipe else f"standard output: {error.strerror}") from None


def say(text: str, end: str = "\n") -> None:
    """Write a message to standard error."""
    encoding = getattr(sys.stderr, "encoding", None) or "utf-8"
    with suppress(OSError):  # the spool may be reporting a failure of standard output
        if _try_spool(sys.stderr, (text + end).encode(encoding, "backslashreplace")):
            return
    print(text + end, end="", file=sys.stderr, flush=True)  # in one write


def is_read_by_person(*, as_etcdctl: bool) -> bool:
    """True if hints are wanted: the output goes to a terminal, and need not be exactly etcdctl's."""
    streams = (sys.stdout, sys.stderr)
    return not as_etcdctl and all(stream is not None and stream.isatty() for stream in streams)


def say_error(text: str) -> None:
    """Write an error message to standard error. `Error:` is red on a terminal, unless NO_COLOR is set."""
    red = sys.stderr.isatty() and not os.environ.get("NO_COLOR")
    say(f"{_RED_ERROR if red else 'Error:'} {text}")
