"""Reads standard input line by line, for transactions and interactive watches."""

import io

import click

from clientctl.cli.command import read_input
from raftd.shared.encoding.text_files import encoding_of


class InputLines:
    """The lines of standard input, in the encoding detected from the first line.

    UTF-8 is read one line at a time, so that it can be typed interactively. Invalid bytes are kept as
    surrogate escapes, because keys and values may be arbitrary bytes. UTF-16 only comes from files and is
    read all at once, because it cannot be split on newline bytes.
    """

    def __init__(self, line_bytes_max: int) -> None:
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
        limit = self._line_bytes_max
        data = read_input(lambda stream: stream.read(limit + 1) if whole else stream.readline(limit + 1))
        if len(data) > limit:
            raise click.UsageError(f"{'the input' if whole else 'a line'} has more than {limit} bytes")
        return data

    @staticmethod
    def _decode(data: bytes, encoding: str) -> str:
        try:
            return data.decode(encoding)
        except UnicodeDecodeError:
            name = encoding[:6].upper()
            raise click.UsageError(f"the input is damaged {name} text; save it as UTF-8") from None
