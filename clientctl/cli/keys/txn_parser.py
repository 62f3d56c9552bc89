"""Parses the text form of a transaction, in etcdctl's syntax: comparisons, success and failure operations.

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

from clientctl.cli.limits import LINE_WORDS_MAX, TXN_SECTION_LINES_MAX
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
SPACES = " \t\n\f\r"
"""What separates words, as in etcdctl. A no-break or an ideographic space is part of its word."""
_SPACE = f"[{SPACES}]*+"
# Possessive, because a pattern that can backtrack takes over 100 bytes of memory for each character.
_DOUBLE_QUOTED = r'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_QUOTED = rf"{_DOUBLE_QUOTED}|`[^`]*+`"
_COMPARISON = re.compile(rf"(\w++)\(\s*+({_QUOTED})\s*+\)\s*+(=|!=|<|>)\s*+({_QUOTED}|-?\w++)")
_WORD = re.compile(rf"""({_DOUBLE_QUOTED}|'[^']*+'|[^'"{SPACES}][^{SPACES}]*+){_SPACE}""")
_EXCERPT_CHARACTERS = 200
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


def read_section(
    read_line: Callable[[], str], *, is_last: bool = False, as_etcdctl: bool = False
) -> Iterator[str]:
    """Yield the lines up to the next empty one. `read_line` returns "" at the end of the input. etcdctl trims
    every kind of space from a line, even one that would be part of the last word.

    The end of the input may also end the last section, because editors strip trailing empty lines. In an
    earlier section it raises ScriptError: the input was truncated, and half a transaction must not run.
    """
    for count, untrimmed in enumerate(iter(read_line, "")):
        line = untrimmed.strip(None if as_etcdctl else SPACES)
        if not line.strip():
            return
        if count == TXN_SECTION_LINES_MAX:
            raise ScriptError(f"a section has more than {count:,} lines; split the transaction")
        yield line
    if not is_last:
        raise ScriptError("the input ended before the third section; end each section with an empty line")


def check_end(read_line: Callable[[], str]) -> None:
    """Raise ScriptError if text follows the third section: an extra empty line has shifted the sections."""
    while line := read_line():
        if line.strip():
            raise ScriptError(
                f"text after the third section: {excerpt(line.strip())} (each empty line ends a section)"
            )


def parse_comparison(line: str) -> Compare:
    """Parse a comparison such as `mod("key") > "5"`."""
    match = _COMPARISON.fullmatch(line.strip())
    malformed = f"malformed comparison: {excerpt(line)}"
    if match is None:
        raise ScriptError(malformed)
    word, key, comparison, operand = match.groups()
    target = _TARGETS.get(word)
    if target is None:
        raise ScriptError(f"{malformed} (unknown target {excerpt(word)})")
    value = unquote(operand)
    if target == "value":
        return compare(unquote(key), target, cast(Comparison, comparison), value)
    # etcdctl always writes lease ids in hexadecimal.
    base = 16 if target == "lease" else 10
    try:
        number = int(value, base)
    except ValueError:
        raise ScriptError(f"{malformed} ({excerpt(operand)} is not a number)") from None
    if not -(1 << 63) <= number < 1 << 63:
        raise ScriptError(f"{malformed} ({excerpt(operand)} is too large)")
    return compare(unquote(key), target, cast(Comparison, comparison), number)


def split_words(line: str) -> list[str]:
    """Split a line into words, like the arguments of a program: bytes that are not UTF-8 become surrogate
    escapes. A word is bare, in 'single quotes', or in "double quotes" with escapes."""
    words: list[str] = []
    line = line.lstrip(SPACES)
    position = 0
    while position < len(line):
        if (match := _WORD.match(line, position)) is None:
            raise ScriptError(f"unbalanced quotes: {excerpt(line)}")
        if len(words) == LINE_WORDS_MAX:
            raise ScriptError(f"more than {LINE_WORDS_MAX:,} words; put a value in quotes: {excerpt(line)}")
        words.append(unquote(match[1]).decode("utf-8", "surrogateescape"))
        position = match.end()
    return words


def unquote(word: str) -> bytes:
    """Return the bytes that a bare or quoted word represents."""
    text = word.encode("utf-8", "surrogateescape")
    if word[:1] in ("'", "`"):
        return text[1:-1]
    if word[:1] != '"':
        return text
    # `re.sub` would need more memory, because it builds a list of all pieces.
    unescaped = bytearray()
    position = 1
    for match in _ESCAPE.finditer(text, 1, len(text) - 1):
        unescaped += text[position : match.start()] + _unescape(match)
        position = match.end()
    unescaped += text[position:-1]
    return bytes(unescaped)


def excerpt(text: str) -> str:
    """Return the beginning of a text that may be too long for a message."""
    return text if len(text) <= _EXCERPT_CHARACTERS else f"{text[:_EXCERPT_CHARACTERS]}..."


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
