"""Reads the files that `import` takes. The guide to clients describes them."""

import codecs
import json
import re
from collections.abc import Iterator
from itertools import chain, islice
from typing import IO, Annotated, Final, NamedTuple

import msgspec

from raftd.shared.encoding.text_files import NOT_UTF_8, decode_text

IMPORT_LINE_BYTES_MAX: Final = 64 << 20
"""The longest line of `import`: the largest value that a node can take, with an escape for each byte."""
IMPORT_DOCUMENT_BYTES_MAX: Final = 512 << 20
"""The largest file in a format that `import` has to hold in memory."""
LEASE_TTL_S_MAX: Final = 9_000_000_000
"""The longest TTL that servers grant."""

_BEGINNINGS: Final = {
    "etcdctl": re.compile(rb'\s*\{\s*"header"\s*:\s*\{\s*"(cluster_id|revision)"'),
    "jsonl": re.compile(rb'\s*\{\s*"((key|value)(_base64)?|ttl|error)"\s*:.*\}\s*$', re.MULTILINE),
    "object": re.compile(rb"\s*\{"),
}
"""How each format begins, the most specific first. They only choose the advice for a file that is refused."""
_NEXT_MEMBER: Final = re.compile(r'\s*[{,]\s*("[^"\\]*+(?:\\.[^"\\]*+)*+")\s*:\s*')


class BadFile(Exception):
    """The text says what is wrong, and where."""


class Record(NamedTuple):
    """A key as a file has it. `ttl` is 0 if it never expires, and None if it has a lease of unknown TTL."""

    key: bytes
    value: bytes
    ttl: int | None
    number: int
    """Its line or, in the format of etcdctl, its position."""


class _Line(msgspec.Struct, forbid_unknown_fields=True):
    key: str | None = None
    key_base64: bytes | None = None
    value: str | None = None
    value_base64: bytes | None = None
    ttl: Annotated[int, msgspec.Meta(ge=1, le=LEASE_TTL_S_MAX)] | None = None
    error: str | None = None


class _Pair(msgspec.Struct):
    key: bytes
    value: bytes = b""
    lease: int | str = 0


class _Range(msgspec.Struct):
    header: msgspec.Raw
    kvs: list[_Pair] = []


def place_of(record: Record, format: str) -> str:
    return f"{'key' if format == 'etcdctl' else 'line'} {record.number}"


def records_in(file: IO[bytes], format: str) -> Iterator[Record]:
    """Yield the keys of a file. Raises BadFile or OSError."""
    lines = iter(lambda: file.readline(IMPORT_LINE_BYTES_MAX + 1), b"")
    start = b""
    for line in lines:
        start += line
        if line.removeprefix(codecs.BOM_UTF8).strip():
            break
    start, has_read = start.removeprefix(codecs.BOM_UTF8), False
    if not start.strip():  # which is all that a pipe holds if its export could not start
        raise BadFile("the input is empty")
    if start.strip() == b"{":  # the file is indented, as by jq, so the next lines show its kind
        start += b"".join(islice(lines, 2))
    if b"\0" in start:
        raise BadFile(f"the file {NOT_UTF_8}")
    likely = next((name for name, pattern in _BEGINNINGS.items() if pattern.match(start)), None)
    try:
        if format == "jsonl":
            records = _of_lines(chain(start.split(b"\n", start.count(b"\n", 0, -1)), lines))
        elif len(content := start + file.read(IMPORT_DOCUMENT_BYTES_MAX)) > IMPORT_DOCUMENT_BYTES_MAX:
            raise BadFile(
                f"the file has more than {IMPORT_DOCUMENT_BYTES_MAX >> 20} MiB; use the format of export"
            )
        elif format == "etcdctl":
            records = _of_etcdctl(content)
        elif likely == "etcdctl":
            raise BadFile("the file has a header")
        else:
            records = _of_object(content)
        for record in records:
            has_read = True
            yield record
    except BadFile as bad:
        if has_read or likely == format:
            raise
        advice = f"it looks like a file for --format {likely}" if likely else "no --format reads such a file"
        raise BadFile(f"{bad}; {advice}") from None


def _of_lines(lines: Iterator[bytes]) -> Iterator[Record]:
    decode = msgspec.json.Decoder(_Line).decode
    for number, text in enumerate(lines, 1):
        try:
            if len(text) > IMPORT_LINE_BYTES_MAX:
                raise ValueError(f"it has more than {IMPORT_LINE_BYTES_MAX >> 20} MiB")
            # Files that were concatenated may each begin with a mark.
            if not (text := text.removeprefix(codecs.BOM_UTF8).strip()):
                continue
            if (line := decode(text)).error is not None:
                raise ValueError(line.error)
            key, value = (
                _either("key", line.key, line.key_base64),
                _either("value", line.value, line.value_base64),
            )
        except (ValueError, msgspec.DecodeError) as error:
            raise BadFile(f"line {number}: {error}") from None
        yield Record(key, value, line.ttl or 0, number)


def _either(name: str, text: str | None, data: bytes | None) -> bytes:
    if (text is None) == (data is None):
        raise ValueError(f'it needs one of "{name}" and "{name}_base64"')
    return text.encode() if text is not None else data or b""


def _of_etcdctl(content: bytes) -> Iterator[Record]:
    try:
        pairs = msgspec.json.decode(content, type=_Range).kvs
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise BadFile(f"the file is not the output of `get -w json`: {error}") from None
    for number, pair in enumerate(pairs, 1):
        yield Record(pair.key, pair.value, None if pair.lease else 0, number)


def _of_object(content: bytes) -> Iterator[Record]:
    """Takes the members one by one, because a parsed object has lost its lines, its repeated names and the
    digits of its numbers."""
    decode, position, number = json.JSONDecoder().raw_decode, 0, 1
    try:
        if not isinstance(json.loads(text := decode_text(content)), dict):
            raise BadFile("the file is not a JSON object")
        while member := _NEXT_MEMBER.match(text, position):
            number += text.count("\n", position, member.start(1))
            value, position = decode(text, member.end())
            if not isinstance(value, str):
                value = msgspec.json.format(text[member.end() : position], indent=0)
            yield Record(json.loads(member[1]).encode(), value.encode(), 0, number)
            number += text.count("\n", member.start(1), position)
    except json.JSONDecodeError as error:
        raise BadFile(f"line {error.lineno}: {error.msg}") from None
    except (UnicodeEncodeError, RecursionError, msgspec.DecodeError) as error:
        raise BadFile(f"line {number}: {error}") from None
    except UnicodeError:
        raise BadFile(f"the file {NOT_UTF_8}") from None
    except ValueError as error:  # an integer of thousands of digits
        raise BadFile(str(error)) from None
