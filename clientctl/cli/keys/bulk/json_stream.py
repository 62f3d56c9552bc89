"""Reads the JSON values of a file one by one, so that the file does not have to fit in memory."""

import re
from collections.abc import Iterator
from typing import IO, Final

import msgspec

VALUE_TEXT_BYTES_MAX: Final = 64 << 20
"""The longest text that is read as one value: the largest request, with an escape for each byte."""
READ_BYTES: Final = 64 << 10

_LOOKAHEAD_BYTES: Final = 16
"""A number or an escape that is this near to the end of what has been read may continue beyond it."""
# Files that were concatenated may each begin with a byte-order mark.
_SPACE: Final = re.compile(rb"(?:[ \t\r\n]++|\xef\xbb\xbf)*+")
_MSGSPEC_ERROR: Final = re.compile(r"JSON is malformed: (.*) \(byte (\d+)\)")
_NOT_A_NUMBER: Final = re.compile(rb"NaN|Infinity")
_PAIR_BYTES: Final = len(rb"\ud83d\ude00")
_HALF_PAIR: Final = re.compile(rb"(\\u[dD][89a-fA-F]\w\w)")
_HALF_PAIR_IN_LAST_STRING: Final = re.compile(rb'(\\u[dD][89abAB]\w\w)[^\\]*"')
_raw_value: Final = msgspec.json.Decoder(msgspec.Raw).decode


class Truncated(ValueError):
    """The file ends within a value."""

    def __init__(self) -> None:
        super().__init__("the file is truncated here, so it is incomplete")


class JsonStream:
    """A position in a file. The methods raise OSError, or ValueError for invalid JSON, whose line number is
    then in `line`."""

    def __init__(self, file: IO[bytes]) -> None:
        self.line = 1
        self.head = file.read(READ_BYTES)
        """The beginning of the file."""
        self._file = file
        self._window = self.head
        self._position = 0
        self._has_ended = len(self.head) < READ_BYTES

    def peek(self) -> bytes:
        """Skip white space, and return the next byte, or none at the end of the file."""
        while True:
            if space := _SPACE.match(self._window, self._position):
                self._move_to(space.end())
            if not self._read_beyond(self._position):
                return self._window[self._position : self._position + 1]

    def value(self) -> memoryview:
        """Return the text of the next value."""
        self.peek()
        while True:
            end, problem = self._scan()
            if not self._read_beyond(end):
                break
        if problem is not None:
            raise self._error_at(end, problem)
        text = memoryview(self._window)[self._position : end]
        self._move_to(end)
        return text

    def items(self) -> Iterator[None]:
        """Enter an array, and stop before each item, which the caller must read."""
        return self._elements(b"[", b"]")

    def members(self) -> Iterator[str]:
        """Enter an object, and yield the name of each member, whose value the caller must read."""
        for _ in self._elements(b"{", b"}"):
            name = msgspec.json.decode(self.value(), type=str)
            self._take(b":")
            yield name

    def _elements(self, opening: bytes, closing: bytes) -> Iterator[None]:
        self._take(opening)
        if self.peek() == closing:
            self._take(closing)
            return
        while True:
            if self.peek() == closing:
                raise ValueError("invalid JSON: trailing comma")
            yield
            if self._take(b",", closing) == closing:
                return

    def _take(self, *expected: bytes) -> bytes:
        if not (next_byte := self.peek()):
            raise Truncated
        if next_byte not in expected:
            raise ValueError(f"expected {' or '.join(repr(token.decode()) for token in expected)}")
        self._position += 1
        return next_byte

    def _scan(self) -> tuple[int, str | None]:
        """Return where the next value ends, and None. For invalid JSON, return the position and the text of
        the error."""
        try:
            return self._position + len(_raw_value(memoryview(self._window)[self._position :])), None
        except RecursionError:
            raise ValueError("the value is nested too deeply") from None
        except msgspec.DecodeError as error:
            if not (parts := _MSGSPEC_ERROR.match(str(error))):
                return len(self._window), str(error)
            end = self._position + int(parts[2])
            # If another value follows this one, msgspec reports the boundary as "trailing characters".
            return (end - 1, None) if parts[1] == "trailing characters" else (end, parts[1])

    def _error_at(self, position: int, problem: str) -> ValueError:
        # Look for half a surrogate pair even if the error is not about one. msgspec reports a truncated file
        # if the input ends less than one escape after such a half.
        is_escape = "surrogate" in problem or "end of hex escape" in problem
        pattern = _HALF_PAIR if is_escape else _HALF_PAIR_IN_LAST_STRING
        half = pattern.search(self._window, max(self._position, position - _PAIR_BYTES), position)
        self._move_to(half.start() if half else position)
        if half:
            return ValueError(f"{half[1].decode()} is half of a surrogate pair; remove or complete it")
        if word := _NOT_A_NUMBER.match(self._window, position):
            return ValueError(f"{word[0].decode()} is not a JSON value; put it in quotes")
        return Truncated() if position >= len(self._window) else ValueError(f"invalid JSON: {problem}")

    def _move_to(self, position: int) -> None:
        self.line += self._window.count(b"\n", self._position, position)
        self._position = position

    def _read_beyond(self, position: int) -> bool:
        """Read more if `position` is near the end of the window. Return True if more was read."""
        if self._has_ended or position + _LOOKAHEAD_BYTES < len(self._window):
            return False
        kept_bytes = len(self._window) - self._position
        if kept_bytes >= VALUE_TEXT_BYTES_MAX:
            raise ValueError(f"the value is longer than {VALUE_TEXT_BYTES_MAX >> 20} MiB of text")
        # The window doubles, because each attempt scans the value from its start.
        wanted_bytes = min(max(READ_BYTES, kept_bytes), VALUE_TEXT_BYTES_MAX - kept_bytes)
        more = self._file.read(wanted_bytes)
        self._window, self._position = b"".join((memoryview(self._window)[self._position :], more)), 0
        self._has_ended = len(more) < wanted_bytes
        return True
