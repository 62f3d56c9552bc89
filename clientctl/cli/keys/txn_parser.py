"""Parses the text form of a transaction, as etcdctl has it: comparisons, success and failure operations.

There are three sections, each ended by an empty line:

    value("k") = "v"
    version("k") > "0"

    put k "new value"
    get k

    del k

This module is pure: it takes lines, and returns comparisons and the words of each operation.
"""

import re
from collections.abc import Callable, Iterator
from typing import cast

from clientctl.requests import CompareTarget, Comparison, compare
from raftd.shared.pb.rpc_pb2 import Compare

_TARGETS: dict[str, CompareTarget] = {
    "ver": "version",
    "version": "version",
    "c": "create",
    "create": "create",
    "m": "mod",
    "mod": "mod",
    "val": "value",
    "value": "value",
    "lease": "lease",
}
_QUOTED = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_COMPARISON = re.compile(rf"\s*(\w+)\(\s*({_QUOTED})\s*\)\s*(=|!=|<|>)\s*({_QUOTED}|-?\w+)\s*")
_WORD = re.compile(r"\"(?:[^\"\\]|\\.)*\"|'[^']*'|[^'\"\s]\S*")
_ESCAPE = re.compile(
    rb"\\(?:([abfnrtv\\'\"])|([0-7]{3})|x([0-9A-Fa-f]{2})|u([0-9A-Fa-f]{4})|U([0-9A-Fa-f]{8})|(.?))",
    re.DOTALL,
)
_SIMPLE_ESCAPES = {
    b"a": b"\a",
    b"b": b"\b",
    b"f": b"\f",
    b"n": b"\n",
    b"r": b"\r",
    b"t": b"\t",
    b"v": b"\v",
    b"\\": b"\\",
    b"'": b"'",
    b'"': b'"',
}


class ScriptError(ValueError):
    """The text is not a valid transaction. The message quotes the offending line."""


def read_section(read_line: Callable[[], str], *, is_last: bool = False) -> Iterator[str]:
    """Yield the lines up to the next empty one. `read_line` returns "" at the end of the input.

    The end of the input may also end the last section, because editors strip trailing empty lines. In an
    earlier section it raises ScriptError: the input was truncated, and half a transaction must not run.
    """
    while line := read_line():
        line = line.rstrip("\r\n")
        if not line.strip():
            return
        yield line
    if not is_last:
        raise ScriptError("the input ended before the third section; end each section with an empty line")


def check_end(read_line: Callable[[], str]) -> None:
    """Raise ScriptError if text follows the third section: an extra empty line has shifted the sections."""
    while line := read_line():
        if line.strip():
            raise ScriptError(
                f"text after the third section: {line.strip()} (each empty line ends a section)"
            )


def parse_comparison(line: str) -> Compare:
    """Parse a comparison such as `mod("key") > "5"`."""
    match = _COMPARISON.fullmatch(line)
    if match is None:
        raise ScriptError(f"malformed comparison: {line}")
    word, key, comparison, operand = match.groups()
    target = _TARGETS.get(word)
    if target is None:
        raise ScriptError(f"malformed comparison: {line} (unknown target {word})")
    value = unquote(operand)
    if target == "value":
        return compare(unquote(key), target, cast(Comparison, comparison), value)
    # etcdctl always writes lease ids in hexadecimal.
    base = 16 if target == "lease" else 10
    try:
        number = int(value, base)
    except ValueError:
        raise ScriptError(f"malformed comparison: {line} ({operand} is not a number)") from None
    if not -(1 << 63) <= number < 1 << 63:
        raise ScriptError(f"malformed comparison: {line} ({operand} is too large)")
    return compare(unquote(key), target, cast(Comparison, comparison), number)


def split_words(line: str) -> list[bytes]:
    """Split an operation's line into words. A word is bare, in 'single quotes', or in "double quotes" with
    escapes.
    """
    words, position = [], 0
    for match in _WORD.finditer(line):
        if line[position : match.start()].strip():
            raise ScriptError(f"unbalanced quotes: {line}")
        position = match.end()
        words.append(unquote(match[0]))
    if line[position:].strip():
        raise ScriptError(f"unbalanced quotes: {line}")
    return words


def unquote(word: str) -> bytes:
    """Return the bytes that a bare or quoted word represents."""
    text = word.encode("utf-8", "surrogateescape")
    if word[:1] in ("'", "`"):
        return text[1:-1]
    return _ESCAPE.sub(_unescape, text[1:-1]) if word[:1] == '"' else text


def _unescape(match: re.Match[bytes]) -> bytes:
    simple, octal, hexadecimal, short, long, _ = match.groups()
    if simple is not None:
        return _SIMPLE_ESCAPES[simple]
    if octal is not None and int(octal, 8) < 256:
        return bytes([int(octal, 8)])
    if hexadecimal is not None:
        return bytes([int(hexadecimal, 16)])
    code = short or long
    if code is not None and int(code, 16) <= 0x10FFFF and not 0xD800 <= int(code, 16) < 0xE000:
        return chr(int(code, 16)).encode()
    raise ScriptError(f"unknown escape {match[0].decode('utf-8', 'replace')} in a quoted string")
