"""Reads standard input line by line, for transactions, passwords and interactive watches."""

import io
import sys
from collections.abc import Callable
from typing import BinaryIO

import click

from raftd.shared.encoding.text_files import encoding_of


class InputLines:
    """The lines of standard input, in the encoding detected from the first line.

    UTF-8 is read one line at a time, so that it can be typed interactively. Invalid bytes are kept as
    surrogate escapes, because keys and values may be arbitrary bytes. UTF-16 only comes from files and is
    read all at once, because it cannot be split on newline bytes.

    `line_bytes_max` limits each line or, if it `is_total`, all of them together.
    """

    def __init__(self, line_bytes_max: int, *, is_total: bool = False, reads_ahead: bool = True) -> None:
        self._is_total = is_total
        self._used_bytes = 0
        self._reads_ahead = reads_ahead
        self._line_bytes_max = line_bytes_max
        self._is_first = True
        self._decoded: io.StringIO | None = None

    def read(self) -> str:
        """Return the next line with its ending, or "" at the end of the input. Raises click.UsageError."""
        if self._decoded is not None:
            return self._decoded.readline()
        line = self._read_bytes(whole=False)
        if self._is_first:
            self._is_first = False
            encoding = encoding_of(line)
            if encoding not in ("utf-8", "utf-8-sig"):
                self._decoded = io.StringIO(self._decode(line + self._read_bytes(whole=True), encoding))
                return self._decoded.readline()
            return line.decode(encoding, "surrogateescape")
        return line.decode("utf-8", "surrogateescape")

    def _read_bytes(self, *, whole: bool) -> bytes:
        limit = self._line_bytes_max - self._used_bytes

        def read(stream: BinaryIO) -> bytes:
            if whole:
                return stream.read(limit + 1)
            source: BinaryIO = stream if self._reads_ahead else getattr(stream, "raw", stream)
            return source.readline(limit + 1)

        data = read_input(read)
        if len(data) > limit:
            what = "the input" if whole or self._is_total else "a line"
            raise click.UsageError(f"{what} has more than {self._line_bytes_max} bytes")
        if self._is_total:
            self._used_bytes += len(data)
        return data

    @staticmethod
    def _decode(data: bytes, encoding: str) -> str:
        try:
            return data.decode(encoding)
        except UnicodeDecodeError:
            name = encoding[:6].upper()
            raise click.UsageError(f"the input is damaged {name} text; save it as UTF-8") from None


def read_input(read: Callable[[BinaryIO], bytes]) -> bytes:
    """Read from standard input. Raises click's UsageError if that fails."""
    if sys.stdin is None:
        raise click.UsageError("standard input is closed")
    try:
        return read(sys.stdin.buffer)
    except OSError as error:
        raise click.UsageError(f"standard input: {error.strerror}") from None
