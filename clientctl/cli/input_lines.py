"""Reads standard input line by line, for transactions, passwords and interactive watches."""

import sys
from collections.abc import Callable
from typing import BinaryIO

import click

from raftd.shared.encoding.text_files import NOT_UTF_8


class InputLines:
    """The lines of standard input, which is read one line at a time, so that it can be typed. Bytes that are
    not UTF-8 become surrogate escapes, because keys and values may be arbitrary bytes.

    `bytes_max` limits each line or, if it `is_total`, all of them together. Without `reads_ahead`, the input
    after a line is left for another reader.
    """

    def __init__(self, bytes_max: int, *, is_total: bool = False, reads_ahead: bool = True) -> None:
        self._bytes_max = bytes_max
        self._is_total = is_total
        self._reads_ahead = reads_ahead
        self._used_bytes = 0

    def read(self) -> str:
        """Return the next line with its ending, or "" at the end of the input. Raises click.UsageError."""
        limit = self._bytes_max - self._used_bytes if self._is_total else self._bytes_max
        is_first = not self._used_bytes

        def read(stream: BinaryIO) -> bytes:
            source: BinaryIO = stream if self._reads_ahead else getattr(stream, "raw", stream)
            return source.readline(limit + 1)

        line = read_input(read)
        self._used_bytes += len(line)
        if len(line) > limit:
            what = "the input" if self._is_total else "a line"
            raise click.UsageError(f"{what} is longer than {self._bytes_max} bytes")
        # Neither a command nor a password begins with a NUL or with the byte-order mark of UTF-16 or UTF-32.
        if b"\0" in line[:2] or line.startswith((b"\xff\xfe", b"\xfe\xff")):
            raise click.UsageError(f"the input {NOT_UTF_8}")
        return line.decode("utf-8-sig" if is_first else "utf-8", "surrogateescape")


def read_input(read: Callable[[BinaryIO], bytes]) -> bytes:
    """Read from standard input. Raises click's UsageError if that fails."""
    if sys.stdin is None:
        raise click.UsageError("standard input is closed")
    try:
        return read(sys.stdin.buffer)
    except OSError as error:
        raise click.UsageError(f"standard input: {error.strerror}") from None
