"""gRPC on top of HTTP/2: length-prefixed messages, timeouts, and the status in the trailers."""

import base64
import re
import zlib
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from raftd.shared.errors import OK, UNKNOWN
from raftd.shared.http2.chunks import PARTS_FROM_BYTES, Chunks, Serialized
from raftd.shared.http2.header_blocks import Headers, KnownBlocks, encoded

Metadata = tuple[tuple[str, str | bytes], ...]

_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_GRPC_CONTENT_TYPE: Final = re.compile(rb"application/grpc(?:[+;]|\Z)")
"""Matches gRPC's content type, but not `application/grpc-web`."""
_API_VERSION: Final = re.compile(rb"3\.\d\d?")
_HTTP_STATUS: Final = re.compile(rb"[1-9][0-9]{2}")
_GRPC_CODE: Final = re.compile(rb"[0-9]|1[0-6]")
_RESERVED_HEADERS: Final = frozenset((b"te", b"content-type", b"grpc-encoding", b"grpc-accept-encoding"))
_CONNECTION_SPECIFIC: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)
_HEADER_NAME: Final = re.compile(rb"[!-9;-@\[-~]+")
"""A header name: printable ASCII except spaces, capitals and the colon."""
_FORBIDDEN_IN_VALUE: Final = re.compile(rb"[\0\r\n]")
_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_COMPRESSIONS: Final = ("identity", "gzip", "deflate")
_DETECT_FORMAT: Final = zlib.MAX_WBITS | 32
PREFIX_BYTES: Final = 5
"""The prefix of a message: one byte that says whether it is compressed, and four bytes of length."""
_PART_BYTES: Final = 64
"""The memory overhead of one part of a message, which matters because a part can be a single byte."""


class BadMessage(Exception):
    """A message is rejected. `too_large` is its announced size, -1 if it is too large only when
    decompressed, or 0 if size is not the reason."""

    def __init__(self, text: str, too_large: int = 0) -> None:
        super().__init__(text)
        self.too_large = too_large


class MessageReader:
    """Splits a stream's data into messages.

    Invariant: `_parts` holds the start of a message that needs `_missing_bytes` more bytes, or whose length
    prefix does.
    """

    __slots__ = ("_as_chunks", "_bytes_max", "_missing_bytes", "_parts", "held_bytes")

    def __init__(self, bytes_max: int, *, as_chunks: bool = False) -> None:
        """With `as_chunks`, large messages are returned as `Chunks`."""
        self._bytes_max = bytes_max
        self._as_chunks = as_chunks
        self._parts: list[bytes] = []
        self._missing_bytes = 0
        self.held_bytes = 0
        """The memory held by the incomplete message."""

    def feed(self, data: bytes) -> list[Any]:
        """Add data, and return the messages that it completes. Raises BadMessage."""
        if self._parts:
            self._parts.append(data)
            self._missing_bytes -= len(data)
            self.held_bytes += len(data) + _PART_BYTES
            if self._missing_bytes > 0:
                return []
            head = self._parts[0]
            if len(head) >= PREFIX_BYTES and not head[0]:  # it is not compressed
                return self._take_completed()
            data = b"".join(self._parts)
            self._parts = []
            self.held_bytes = 0
        messages: list[Any] = []
        begin, available = 0, len(data)
        while begin < available:
            end = begin + PREFIX_BYTES
            if end <= available:
                size = int.from_bytes(data[begin + 1 : end], "big")
                if size > self._bytes_max:
                    raise BadMessage(
                        f"grpc: received message larger than max ({size} vs. {self._bytes_max})", size
                    )
                content_begin = end
                end += size
                if end <= available:
                    message = data[content_begin:end]
                    messages.append(self._decompress(message) if data[begin] else message)
                    begin = end
                    continue
            self._parts = [data[begin:]]
            self.held_bytes = available - begin + _PART_BYTES
            self._missing_bytes = end - available
            break
        return messages

    def _take_completed(self) -> list[Any]:
        """Return the message that the last part has completed, and any messages after it."""
        first, *others, last = self._parts
        end = len(last) + self._missing_bytes
        pieces = [first[PREFIX_BYTES:], *others, last[:end]]
        as_chunks = self._as_chunks and self.held_bytes > PARTS_FROM_BYTES
        self.drop()
        return [Chunks(pieces) if as_chunks else b"".join(pieces), *self.feed(last[end:])]

    def drop(self) -> None:
        """Discard the incomplete message."""
        self._parts = []
        self.held_bytes = 0

    def _decompress(self, message: bytes) -> bytes:
        """Decompress a message; zlib detects gzip or deflate from its header."""
        inflater = zlib.decompressobj(_DETECT_FORMAT)
        try:
            inflated = inflater.decompress(message, self._bytes_max + 1)
        except zlib.error:
            raise BadMessage("the message cannot be decompressed") from None
        if len(inflated) > self._bytes_max:
            raise BadMessage(
                f"grpc: received message after decompression larger than max {self._bytes_max}", -1
            )
        if not inflater.eof or inflater.unused_data:
            raise BadMessage("the message cannot be decompressed")
        return inflated


class PlainReader(MessageReader):
    """Passes on the body of a request that is not gRPC."""

    __slots__ = ()

    def feed(self, data: bytes) -> list[Any]:
        """Return the data unchanged."""
        return [data] if data else []


NOTHING_READ: Final = MessageReader(0)
"""The placeholder reader of a stream whose messages have all arrived in one frame so far."""


class Request(NamedTuple):
    """A request's parsed headers. `malformed` is empty, or says why they are not valid HTTP/2. `is_trailers`
    is True if there are no pseudo-headers.

    For a request that is not gRPC, `http_status` is the status to answer with if there is no application.
    Only then are `http_method` and `headers` set. `api_version` is what etcd's Go client reports, such as
    "3.5".
    """

    path: str = ""
    metadata: Metadata = ()
    http_status: int = 0
    compression: str = "identity"
    malformed: str = ""
    is_trailers: bool = False
    http_method: str = ""
    headers: tuple[tuple[bytes, bytes], ...] = ()
    api_version: str = ""


class Response(NamedTuple):
    """A response's parsed headers or trailers. `code` is the gRPC status, or None if absent; `http_status` is
    0 if absent."""

    http_status: int
    content_type: str
    is_grpc: bool
    code: int | None
    text: str
    metadata: Metadata


def parse_request(headers: Headers) -> Request:
    if malformed := _why_malformed(headers, _PSEUDO_HEADERS):
        return Request(malformed=malformed)
    values = dict(reversed(headers))  # of a repeated header, the first value counts
    if _PSEUDO_HEADERS.isdisjoint(values):
        return Request(malformed="all pseudo-headers are missing", is_trailers=True)
    if b":method" not in values or b":scheme" not in values or not values.get(b":path"):
        return Request(malformed="a pseudo-header is missing")
    path = values[b":path"].decode("latin-1")
    compression = values.get(b"grpc-encoding", b"identity").decode("latin-1")
    http_status = 0
    if values[b":method"] != b"POST":
        http_status = 405
    elif _GRPC_CONTENT_TYPE.match(values.get(b"content-type", b"")) is None:
        http_status = 415
    if http_status:
        host = [(b"host", values[b":authority"])] if b":authority" in values else []
        regular_headers = [header for header in headers if not header[0].startswith(b":")]
        method = values[b":method"].decode("latin-1")
        return Request(path, http_status=http_status, http_method=method, headers=(*host, *regular_headers))
    version = values.get(b"client-api-version", b"")
    api_version = version.decode() if _API_VERSION.fullmatch(version) else ""
    return Request(path, _metadata_of(headers), compression=compression, api_version=api_version)


def parse_response(headers: Headers) -> Response:
    values = dict(reversed(headers))  # of a repeated header, the first value counts
    http_status = values.get(b":status", b"")
    content_type = values.get(b"content-type", b"")
    code = values.get(b"grpc-status")
    grpc_code: int | None = None
    if code is not None:
        grpc_code = int(code) if _GRPC_CODE.fullmatch(code) else UNKNOWN
    return Response(
        int(http_status) if _HTTP_STATUS.fullmatch(http_status) else 0,
        content_type.decode("latin-1"),
        _GRPC_CONTENT_TYPE.match(content_type) is not None,
        grpc_code,
        unquote_to_bytes(values.get(b"grpc-message", b"")).decode("utf-8", "replace"),
        _metadata_of(headers, besides=(b"grpc-status", b"grpc-message")),
    )


def is_compression(name: str) -> bool:
    return name in _COMPRESSIONS


@lru_cache(maxsize=4096)
def parse_timeout(value: bytes) -> float | None:
    """Parse a grpc-timeout value into seconds; None if it is invalid."""
    digits = value[:-1]
    unit_s = _UNITS_S.get(value[-1:])
    return int(digits) * unit_s if unit_s is not None and digits.isdigit() and len(digits) <= 8 else None


def timeout_header(timeout_s: float) -> tuple[bytes, bytes]:
    """Return the grpc-timeout header. It is at least a nanosecond, because some servers treat zero
    specially."""
    for unit in (b"n", b"u", b"m"):
        if (count := timeout_s / _UNITS_S[unit]) < 1e8:
            return b"grpc-timeout", b"%d%s" % (max(1, int(count)), unit)
    return b"grpc-timeout", b"%dS" % min(timeout_s, 99_999_999)


def message_prefix(message: Serialized) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big")


def request_block(
    path: str, authority: str, scheme: str, metadata: Iterable[tuple[str, str | bytes]]
) -> bytes:
    return encoded(
        (
            (b":method", b"POST"),
            (b":scheme", scheme.encode()),
            (b":path", path.encode()),
            (b":authority", authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            *_metadata_headers(metadata),
        )
    )


def trailers(code: int, text: str, metadata: Mapping[str, str]) -> bytes:
    """Return the header block that ends a call."""
    return encoded(_status_headers(code, text, metadata))


def refusal(code: int, text: str, metadata: Mapping[str, str]) -> bytes:
    """Return the header block of a "trailers-only" response."""
    return encoded(
        ((b":status", b"200"), (b"content-type", b"application/grpc"), *_status_headers(code, text, metadata))
    )


def http_refusal(http_status: int) -> bytes:
    """Return the headers of a plain-text response."""
    return encoded(((b":status", b"%d" % http_status), (b"content-type", b"text/plain")))


def _status_headers(code: int, text: str, metadata: Mapping[str, str]) -> Headers:
    fields = [(b"grpc-status", b"%d" % code)]
    if text:
        fields.append((b"grpc-message", quote(text, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~").encode()))
    return fields + _metadata_headers(metadata.items())


def _metadata_headers(metadata: Iterable[tuple[str, str | bytes]]) -> Headers:
    return [
        (name.encode(), value.encode() if isinstance(value, str) else base64.b64encode(value).rstrip(b"="))
        for name, value in metadata
    ]


def _metadata_of(headers: Headers, besides: tuple[bytes, ...] = ()) -> Metadata:
    pairs: list[tuple[str, str | bytes]] = []
    for name, value in headers:
        if name.startswith(b":") or name in _RESERVED_HEADERS or name in besides:
            continue
        key = name.decode("latin-1")
        if key.endswith("-bin"):
            pairs += ((key, _from_base64(part)) for part in value.split(b","))
        else:
            pairs.append((key, value.decode("utf-8", "replace")))
    return tuple(pairs)


def _from_base64(value: bytes) -> bytes:
    """Decode Base64, with or without padding. An invalid value is returned unchanged."""
    try:
        return base64.b64decode(value + b"=" * (-len(value) % 4), validate=True)
    except ValueError:
        return value


def _why_malformed(headers: Headers, pseudo: frozenset[bytes]) -> str:
    """Return why the headers violate RFC 9113, 8.2 and 8.3; empty if they do not."""
    seen_pseudo_headers = set()
    has_regular_header = False
    for name, value in headers:
        if name.startswith(b":"):
            if has_regular_header or name not in pseudo or name in seen_pseudo_headers:
                return "pseudo-headers are out of place"
            seen_pseudo_headers.add(name)
            continue
        has_regular_header = True
        if name in _CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers"):
            return "a connection-specific HTTP/1.1 header is present"
        if _HEADER_NAME.fullmatch(name) is None or _FORBIDDEN_IN_VALUE.search(value) is not None:
            return "a header contains invalid characters"
    return ""


_RESPONSE_HEADERS: Final[Headers] = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_SUCCESS_TRAILERS: Final[Headers] = _status_headers(OK, "", {})

RESPONSE_HEADERS_BLOCK: Final = encoded(_RESPONSE_HEADERS)
"""The headers of a response."""
OK_TRAILERS_BLOCK: Final = encoded(_SUCCESS_TRAILERS)
"""The trailers of a successful call."""

KNOWN_REQUESTS: Final = KnownBlocks(parse_request)
KNOWN_RESPONSES: Final = KnownBlocks(parse_response)
for _headers in (_RESPONSE_HEADERS, _SUCCESS_TRAILERS):
    KNOWN_RESPONSES.remember(encoded(_headers), parse_response(_headers))
