"""Reads the files that `import` takes. docs/guides/commands.md describes them."""

import io
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO, Annotated, Final, NamedTuple

import msgspec

from clientctl.cli.keys.bulk.json_stream import READ_BYTES, JsonStream, Truncated
from raftd.shared.encoding.compression import COMPRESSED, is_compressed
from raftd.shared.encoding.text_files import NOT_UTF_8

VALUE_BYTES_MAX: Final = 16 << 20
"""Twice the largest request that a node can be configured to accept, and more than etcd recommends."""
LEASE_TTL_S_MAX: Final = 9_000_000_000
"""The longest TTL that servers grant."""

_TOO_LARGE_TEXT: Final = f"a key or a value is larger than {VALUE_BYTES_MAX >> 20} MiB"
_HEADER_START: Final = rb'\s*\{\s*"(cluster_id|member_id|revision|raft_term)"'
_REPLY_START: Final = re.compile(rb'"header"\s*:' + _HEADER_START)
_PAIRS_START: Final = re.compile(rb'\s*\{\s*"kvs"\s*:\s*\[')
_RECORDS_START: Final = re.compile(rb'\s*(\[|\{\s*"((key|value)(_base64)?|ttl|flags|error)")')
_OTHER_REPLIES: Final = frozendict(deleted="del", prev_kvs="del", succeeded="txn", responses="txn")


class BadFile(ValueError):
    """The text says what is wrong, and where."""


class Record(NamedTuple):
    """A key as it is read from a file. `ttl` is 0 if it never expires, and None if it has a lease of unknown
    TTL."""

    key: bytes
    value: bytes
    ttl: int | None
    number: int
    """The record's line number or, in etcdctl's format, its position in the list of keys."""


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    """A record of `export`. `flags` is declared only so that a record from Consul gets a specific error
    message."""

    key: msgspec.Raw = msgspec.Raw()
    key_base64: bytes | None = None
    value: msgspec.Raw = msgspec.Raw()
    value_base64: bytes | None = None
    ttl: Annotated[int, msgspec.Meta(ge=1, le=LEASE_TTL_S_MAX)] | None = None
    flags: msgspec.Raw = msgspec.Raw()
    error: str | None = None


class _ConsulEntry(msgspec.Struct, forbid_unknown_fields=True):
    """A record of `consul kv export`, whose value is in base64."""

    key: str
    value: bytes
    flags: int | None = None


class _Pair(msgspec.Struct):
    key: bytes
    value: bytes = b""
    lease: float | str = 0
    mod_revision: float | str = 0


_decode_entry: Final = msgspec.json.Decoder(_Entry).decode
_decode_consul_entry: Final = msgspec.json.Decoder(_ConsulEntry).decode
_decode_pair: Final = msgspec.json.Decoder(_Pair).decode
_decode_string: Final = msgspec.json.Decoder(str).decode


def place_of(record: Record, format: str) -> str:
    return f"{'key' if format == 'etcdctl' else 'line'} {record.number}"


def records_in(file: IO[bytes], format: str) -> Iterator[Record]:
    """Yield the keys of a file. Whether the file is complete is known only at its end, so BadFile may be
    raised after the last key. Raises BadFile or OSError."""
    stream = JsonStream(file)
    if not stream.peek():  # as in a pipe from an export that could not start
        raise BadFile("the input is empty")
    try:
        for record in _READERS[format](stream):
            if max(len(record.key), len(record.value)) > VALUE_BYTES_MAX:
                raise ValueError(_TOO_LARGE_TEXT)
            yield record
    except ValueError as error:
        cause = f"it {NOT_UTF_8}" if isinstance(error, UnicodeError) else error
        where = "" if isinstance(error, BadFile) else f"line {stream.line}: "
        raise BadFile(_explain_failure(f"{where}{cause}", stream.head, format)) from None


def _read_records(decode: Callable[[memoryview, int], Record], stream: JsonStream) -> Iterator[Record]:
    is_empty = True
    while first := stream.peek():
        # The next JSON value is either an array of records, or a single record.
        for _ in stream.items() if first == b"[" else [None]:
            is_empty = False
            line = stream.line
            yield decode(stream.value(), line)
    if is_empty:  # as `jq --slurp` prints an empty input
        raise BadFile("the input is empty")


def _decode_record(text: memoryview, line: int) -> Record:
    entry = _decode_entry(text)
    if entry.error is not None:
        raise ValueError(entry.error)
    if entry.flags:
        raise ValueError(
            'a record with "flags" is from Consul, whose values are base64; give --format consul'
        )
    key = _text_or_base64("key", entry.key, entry.key_base64)
    return Record(key, _text_or_base64("value", entry.value, entry.value_base64), entry.ttl or 0, line)


def _decode_consul_record(text: memoryview, line: int) -> Record:
    entry = _decode_consul_entry(text)
    if entry.flags:
        raise ValueError("Consul's flags cannot be imported; remove them with jq 'del(.. | .flags?)'")
    return Record(entry.key.encode(), entry.value, 0, line)


def _text_or_base64(name: str, member: msgspec.Raw, data: bytes | None) -> bytes:
    is_absent = (text := bytes(member)) in (b"", b"null")  # jq prints null for a misspelt name
    if is_absent == (data is None):
        raise ValueError(f'exactly one of "{name}" and "{name}_base64" is required')
    return _bytes_of(text) if data is None else data


def _bytes_of(text: bytes) -> bytes:
    """Return what a JSON value is stored as: a string's content, or else its text on one line."""
    # Refuse early, because the decoded str may take four times its text. An escape such as \u0041 shrinks by
    # at most 5 bytes, and the quotes by 2.
    if len(text) - 5 * text.count(b"\\") > VALUE_BYTES_MAX + 2:
        raise ValueError(_TOO_LARGE_TEXT)
    if not text.startswith(b'"'):
        return msgspec.json.format(text, indent=0).decode().encode()
    return _decode_string(text).encode()


def _read_etcdctl(stream: JsonStream) -> Iterator[Record]:
    number = 0
    has_values = False
    has_revisions = False
    summary = {}
    for name in stream.members():
        if name == "kvs":
            for _ in stream.items():
                pair = _decode_pair(stream.value())
                number = number + 1
                has_values |= bool(pair.value)
                has_revisions |= bool(pair.mod_revision)
                yield Record(pair.key, pair.value, 0 if pair.lease in (0, "0") else None, number)
        elif name in ("header", "count", "more"):
            summary[name] = bytes(stream.value()).strip().strip(b'"')
        elif name in _OTHER_REPLIES:
            raise BadFile(f"this is the output of `{_OTHER_REPLIES[name]}`, not of `get`")
        else:
            raise ValueError(f'the output of `get -w json` has no member "{name[:200]}"')
    _check_end(stream)
    if "header" not in summary:
        raise BadFile("this is not the output of `get -w json`, which has a header")
    if summary.get("more") == b"true":
        raise BadFile('the file contains only some of the keys ("more": true); run `get` without --limit')
    if not number and summary.get("count", b"0") != b"0":
        raise BadFile("the file contains a count but no keys; run `get` without --count-only")
    # Suspect --keys-only only in real output of `get`, which has revisions or a count.
    if number and not has_values and (has_revisions or "count" in summary):
        raise BadFile("no key has a value, as with `get --keys-only`; if they are empty, use `export`")


def _read_object(stream: JsonStream) -> Iterator[Record]:
    for name in stream.members():
        line = stream.line
        text = bytes(stream.value())
        if name == "header" and re.match(_HEADER_START, text):
            raise ValueError("this is the header of a server's reply")
        yield Record(name.encode(), _bytes_of(text), 0, line)
    _check_end(stream)


def _check_end(stream: JsonStream) -> None:
    if stream.peek():
        raise ValueError("the file has more data after its JSON object")


_READERS: Final = frozendict[str, Callable[[JsonStream], Iterator[Record]]](
    jsonl=partial(_read_records, _decode_record),
    consul=partial(_read_records, _decode_consul_record),
    etcdctl=_read_etcdctl,
    object=_read_object,
)
_WHEN_TO_USE: Final = frozendict(
    jsonl="if its values are plain text, give --format jsonl",
    consul="if its values are base64, as Consul's are, give --format consul",
    etcdctl="it looks like a file for --format etcdctl",
    object="if each member of this object is meant to become a key, give --format object",
)
"""A file may be valid in several formats that store different keys, so the advice says what each one does."""


def _explain_failure(failure: str, head: bytes, format: str) -> str:
    """Return the message for a file that has failed, which may be of another kind than `format`."""
    head, is_whole = head.removeprefix(b"\xef\xbb\xbf"), len(head) < READ_BYTES
    if is_compressed(head):
        return f"the file {COMPRESSED}"
    if b"\0" in head:
        return f"the file {NOT_UTF_8}"
    if head.lstrip()[:1] not in b"{[":
        return f"{failure}; no --format can read this file"
    likely_formats: tuple[str, ...]
    if _RECORDS_START.match(head):
        likely_formats = ("consul",) if b'"flags"' in head else ("jsonl", "consul")
    else:
        likely_formats = (
            ("etcdctl",) if _REPLY_START.search(head) or _PAIRS_START.match(head) else ("object",)
        )
    if format in likely_formats or "--format" in failure:
        return failure
    problems = {other: _problem_in(head, other, is_whole=is_whole) for other in likely_formats}
    if advice := [_WHEN_TO_USE[other] for other in likely_formats if not problems[other]]:
        return "; ".join((failure, *advice))
    return f"{failure}; --format {likely_formats[0]} fails too: {problems[likely_formats[0]]}"


def _problem_in(head: bytes, format: str, *, is_whole: bool) -> str:
    """Return why the beginning of a file is invalid in `format`, or "" if it is valid."""
    try:
        for _ in _READERS[format](JsonStream(io.BytesIO(head))):
            pass
    except ValueError as error:
        if is_whole or not isinstance(error, Truncated):
            return str(error)
    return ""
