"""A minimal protobuf wire codec, for code where the generated classes are too slow to import or to use."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

_VARINT: Final = 0
_BYTES: Final = 2
_FIXED_SIZES: Final = {1: 8, 5: 4}
"""The sizes of the fixed-width wire types, in bytes."""

_ONE_BYTE: Final = [bytes((value,)) for value in range(0x80)]
_TWO_TO_THE_64: Final = 1 << 64
"""A negative number is encoded as its two's complement."""


def encoded(fields: Iterable[tuple[int, int | bytes]]) -> bytes:
    """Serialize a message from (field number, value) pairs. Fields with default values are omitted."""
    parts = []
    for number, value in fields:
        if isinstance(value, bytes) and value:
            parts += [varint(number << 3 | _BYTES), varint(len(value)), value]
        elif isinstance(value, int) and value:
            parts += [varint(number << 3 | _VARINT), varint(value if value > 0 else value + _TWO_TO_THE_64)]
    return b"".join(parts)


class Span(NamedTuple):
    """Consecutive occurrences of one field in a serialized message. `value_start` is the offset of the first
    occurrence's value."""

    number: int
    start: int
    value_start: int
    end: int


def spans_of(message: bytes, at: int, end: int, size_bytes: int) -> Iterator[Span]:
    """Divide the fields of `message[at:end]` into spans of at most `size_bytes`. A larger field gets a span
    of its own. Raises ValueError if the message is malformed."""
    number, start, value_start = 0, at, at
    while at < end:
        tag, value_at = read_varint(message, at)
        if tag & 7 == _VARINT:
            _, field_end = read_varint(message, value_at)
        elif tag & 7 == _BYTES:
            size, value_at = read_varint(message, value_at)
            field_end = value_at + size
        elif tag & 7 in _FIXED_SIZES:
            field_end = value_at + _FIXED_SIZES[tag & 7]
        else:
            raise ValueError(f"wire type {tag & 7}")
        if tag >> 3 != number or field_end - start > size_bytes:
            if number:
                yield Span(number, start, value_start, at)
            number, start, value_start = tag >> 3, at, value_at
        at = field_end
    if number:
        yield Span(number, start, value_start, at)


def varint(value: int) -> bytes:
    """Encode a non-negative integer."""
    assert value >= 0, value
    if value < 0x80:
        return _ONE_BYTE[value]
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def read_varint(message: bytes, at: int) -> tuple[int, int]:
    """Return the varint at offset `at`, and the offset after it. Raises ValueError."""
    value = shift = 0
    while shift < 64 and at < len(message):
        byte = message[at]
        value |= (byte & 0x7F) << shift
        at += 1
        if byte < 0x80:
            return value, at
        shift += 7
    raise ValueError("truncated varint")
