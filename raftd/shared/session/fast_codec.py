"""Hand-written codecs for the most frequent messages, where a protobuf object would cost more than the
command itself. With them, 64 stock clients do 1.6 times as many gets through a proxy.

A response's first field is its header. The replicated body holds only `header.revision`, and the responding
node inserts the other header fields without parsing it. It cannot just prepend a second header: protobuf
specifies that the two are merged, but protobufjs keeps only the last.
"""

from collections.abc import Iterable
from functools import lru_cache
from itertools import repeat
from typing import Any, Final

from google.protobuf.message import DecodeError

from raftd.shared.encoding.protobuf_wire import read_varint, varint
from raftd.shared.pb import rpc_pb2

_HEADER_TAG: Final = 0x0A  # field 1, length-delimited: `header` of every etcd response
_REVISION_TAG: Final = 0x18  # field 3, varint: `ResponseHeader.revision`


_KEY_TAG: Final = 0x0A  # field 1, length-delimited: `PutRequest.key`, `RangeRequest.key`
_VALUE_TAG: Final = b"\x12"  # field 2, length-delimited: `PutRequest.value`
_IS_SERIALIZABLE: Final = b"\x38\x01"  # field 7, true: `RangeRequest.serializable`
_KEY_VALUE_TAG: Final = b"\x12"  # field 2, length-delimited: `RangeResponse.kvs`
_COUNT_OF_ONE: Final = b"\x20\x01"  # field 4, one: `RangeResponse.count`
_COMPARE_TAG: Final = 0x0A  # field 1, length-delimited: `TxnRequest.compare`
_SUCCESS_TAG: Final = 0x12  # field 2, length-delimited: `TxnRequest.success`
_WRITE_TAGS: Final = b"\x12\x1a"  # fields 2 and 3, length-delimited: put and delete in `RequestOp`
_COMPARES_SKIPPED_MAX: Final = 16


def plain_put(request: bytes) -> tuple[bytes, bytes] | None:
    """Return the key and value of a serialized PutRequest with no other fields, the common case. Return None
    for any other request, a long key or value, or malformed bytes; those are left to protobuf."""
    key_end = 2 + request[1] if len(request) > 2 else 0
    before_value = _before_value(len(request) - key_end)
    if (
        before_value is not None
        and 2 < key_end < 2 + 0x80
        and request[0] == _KEY_TAG
        and request.startswith(before_value, key_end)
    ):
        return request[2:key_end], request[key_end + len(before_value) :]
    return None


def plain_get(request: bytes) -> tuple[bytes, bool] | None:
    """If a serialized RangeRequest reads just the latest version of one key, return the key and whether it is
    serializable. Return None for any other request, a long key, or malformed bytes."""
    key_end = 2 + request[1] if len(request) > 2 else 0
    if 2 < key_end < 2 + 0x80 and request[0] == _KEY_TAG:
        if key_end == len(request):
            return request[2:], False
        if request[key_end:] == _IS_SERIALIZABLE:
            return request[2:key_end], True
    return None


def has_leading_write(txn: bytes) -> bool:
    """True if the first success operation of a serialized TxnRequest is a put or a delete. False is
    inconclusive. Detecting malformed bytes is left to protobuf."""
    at = 0
    try:
        for _ in range(_COMPARES_SKIPPED_MAX):
            tag = txn[at]
            size, at = read_varint(txn, at + 1)
            if tag != _COMPARE_TAG:
                return tag == _SUCCESS_TAG and size > 0 and txn[at] in _WRITE_TAGS
            at += size
    except IndexError, ValueError:
        pass  # truncated; protobuf will reject it when the caller parses it
    return False


def revision_of(reply: bytes) -> int:
    """Return the revision in the header of a serialized etcd reply; 0 if it has none."""
    if len(reply) < 2 or reply[0] != _HEADER_TAG:
        return 0
    end = 2 + reply[1]  # a header is so short that its length takes one byte
    if end > len(reply):
        return 0
    # Nodes put the revision last, so read it backwards. Its tag is the first byte without the top bit.
    revision, at = reply[end - 1], end - 2
    while reply[at] >= 0x80:
        revision, at = revision << 7 | reply[at] & 0x7F, at - 1
    if reply[at] == _REVISION_TAG:
        return revision
    try:
        return rpc_pb2.CompactionResponse.FromString(reply[:end]).header.revision
    except DecodeError:
        return 0


def single_key_response(header: bytes, key_value: bytes) -> bytes:
    """Build a serialized RangeResponse from a serialized header and one serialized KeyValue."""
    return header + _before_key_value(len(key_value)) + key_value + _COUNT_OF_ONE


@lru_cache(maxsize=1024)
def _before_key_value(size_bytes: int) -> bytes:
    return _KEY_VALUE_TAG + varint(size_bytes)


@lru_cache(maxsize=1024)
def _before_value(field_bytes: int) -> bytes | None:
    """Return the tag and length prefix of a value field whose total size is `field_bytes`. None if that size
    is impossible, or needs a length of more than two bytes."""
    if field_bytes == 0:
        return b""  # an empty value is omitted
    for length_bytes in (1, 2):
        value_bytes = field_bytes - len(_VALUE_TAG) - length_bytes
        if value_bytes > 0 and len(varint(value_bytes)) == length_bytes:
            return _VALUE_TAG + varint(value_bytes)
    return None


def header_only(revision: int) -> bytes:
    """Return a serialized response (PutResponse, …) that holds only `header.revision`."""
    if revision < len(_LOW_SEVEN_BITS):
        return bytes((_HEADER_TAG, 2, _REVISION_TAG, revision))
    before, after = _around_low_bits(revision >> 7, b"")
    return before + _LOW_SEVEN_BITS[revision & 0x7F] + after


def headers_only(first: int, count: int, node_fields: bytes = b"") -> list[bytes]:
    """Return `header_only` of `count` successive revisions, each with these `NodeFields.serialized`."""
    bodies: list[bytes] = []
    before = after = b""
    for revision in range(first, first + count):
        if revision < len(_LOW_SEVEN_BITS):
            bodies.append(_node_fields(node_fields).added_to(header_only(revision)))
            continue
        # Compute the shared bytes for the first such revision, and again when the low seven bits wrap around.
        if not (after and revision & 0x7F):
            before, after = _around_low_bits(revision >> 7, node_fields)
        bodies.append(before + _LOW_SEVEN_BITS[revision & 0x7F] + after)
    return bodies


_LOW_SEVEN_BITS: Final = tuple(bytes((bits | 0x80,)) for bits in range(1 << 7))
"""The first byte of a multi-byte varint, indexed by the number's low seven bits."""


@lru_cache(maxsize=16)
def _around_low_bits(high_bits: int, node_fields: bytes) -> tuple[bytes, bytes]:
    """Return the prefix and suffix that 128 successive revisions share."""
    after = varint(high_bits)
    return _node_fields(node_fields).added_to(bytes((_HEADER_TAG, 2 + len(after), _REVISION_TAG))), after


class NodeFields:
    """The header fields that differ between nodes. `serialized` is a response that has only them, or is empty
    for none."""

    def __init__(self, serialized: bytes) -> None:
        self.serialized = serialized
        fields = serialized[2:]
        self._beginnings = [
            bytes((_HEADER_TAG,)) + varint(len(fields) + size) + fields for size in range(0x80)
        ]
        """What replaces the tag and length of a body's header, by that length."""

    def added_to(self, body: bytes) -> bytes:
        """Return a serialized response, or its beginning, with these fields in its header."""
        if len(body) > 1 and body[0] == _HEADER_TAG:
            return self._beginnings[body[1]] + body[2:]
        return self.serialized + body


@lru_cache(maxsize=16)
def _node_fields(serialized: bytes) -> NodeFields:
    return NodeFields(serialized)


def node_fields_of(cluster_id: int, member_id: int, raft_term: int) -> NodeFields:
    header = rpc_pb2.ResponseHeader(cluster_id=cluster_id, member_id=member_id, raft_term=raft_term)
    return NodeFields(rpc_pb2.PutResponse(header=header).SerializeToString())


def named[Row: tuple[Any, ...]](kind: type[Row], rows: Iterable[tuple[Any, ...]]) -> list[Row]:
    """Convert complete plain tuples to a NamedTuple type, twice as fast as calling its constructor."""
    return list(map(tuple.__new__, repeat(kind), rows))
