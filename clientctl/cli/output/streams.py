"""Standard output and standard error, and the exit statuses."""

import os
import re
import sys
from typing import Final, Self

DONE: Final = 0
NEGATIVE: Final = 1
"""A key is absent, a condition is false, or a check has failed."""
USAGE: Final = 2
NOT_DONE: Final = 3
UNKNOWN: Final = 4
NOT_SHOWN: Final = 5
"""Done, but the answer could not be written to standard output."""
INTERRUPTED: Final = 130
ETCDCTL_ERROR: Final = 1
"""What etcdctl has in the place of all statuses for errors, except wrong usage."""
ETCDCTL_BAD_CONNECTION: Final = 2
ETCDCTL_INVALID_INPUT: Final = 3
ETCDCTL_BAD_FEATURE: Final = 4
ETCDCTL_BROKEN_OFF: Final = 5
"""A watch that the server has ended, or a snapshot that was not saved."""
ETCDCTL_BAD_ARGUMENTS: Final = 128
COMMAND_NOT_RUN: Final = 127
"""The shell's exit status for a command that cannot be run."""

_LAST_ERROR: Final = r"(no connection: \S+: )?failed to connect to all addresses; last error: "
_ONLY_ERROR: Final = r"no connection: (\S+): failed to connect to all addresses: "
_RED_ERROR: Final = "\x1b[31mError:\x1b[0m"


class Interrupted(Exception):
    """The user pressed Ctrl-C. The text says what is known of the outcome. It may be empty."""

    @classmethod
    def during(cls, *, writes: bool) -> Self:
        """Return the exception for an operation that has begun."""
        write_outcome = "outcome unknown: the write may or may not have happened"
        return cls(f"interrupted; {write_outcome if writes else 'nothing was changed'}")


class NotShown(Exception):
    """The command is done, but the answer cannot be written to standard output.

    `text` is the reason. It is empty if the reader has closed the pipe, which is no error.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def write_line(text: str) -> None:
    """Write a line to standard output. Bytes of arguments that are not UTF-8 stay as they are.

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
        # The interpreter would try to write the rest when it ends, and print a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        broken_pipe = isinstance(error, BrokenPipeError)
        raise NotShown("" if broken_pipe else f"standard output: {error.strerror}") from None


def say(text: str) -> None:
    """Write a message to standard error."""
    print(text, file=sys.stderr)


def plain_reason(text: str) -> str:
    """Return why no server was reached in fewer words than the library, which tells it for many addresses."""
    text = re.sub(_LAST_ERROR, "failed to connect to ", text)
    return re.sub(_ONLY_ERROR, r"failed to connect to \1: ", text)


def say_error(text: str) -> None:
    """Write an error message to standard error. `Error:` is red on a terminal, unless NO_COLOR is set."""
    red = sys.stderr.isatty() and not os.environ.get("NO_COLOR")
    say(f"{_RED_ERROR if red else 'Error:'} {text}")
