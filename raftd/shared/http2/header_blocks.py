"""HPACK header blocks (RFC 7541): stateless encoding, and decoding through a cache.

A client sends the same bytes for every call of a method. A block that neither uses nor changes the dynamic
table means the same on every connection, so one bounded cache maps such blocks to their parsed form, and only
misses are decoded. `grpc-timeout`, which differs in each call, is cut out before the lookup.

grpcio asks for all its headers to be added to the dynamic table, even if its size is zero. That has no
effect, so such blocks are cached too.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import hpack

Headers = list[tuple[bytes, bytes]]

HEADER_LIST_BYTES_MAX: Final = 64 * 1024
"""The limit on a block's decoded size, since a few bytes can expand to many."""
BLOCK_CACHE_SIZE: Final = 4096
"""The size of the cache, which is cleared when full."""
CACHED_BLOCK_BYTES_MAX: Final = 2048
"""Longer blocks are not cached."""

CACHED_HEADERS_MAX: Final = 64
"""Blocks with more headers are not cached either, since one byte can encode a header."""

NO_TABLE: Final = b"\x20"
"""A size update to zero at the start of a block: the dynamic table is not used from here on."""

_HUFFMAN_BIT: Final = 0x80
_LENGTH_MASK: Final = 0x7F
"""The parts of a string's first byte. If all bits of the length are set, it continues in further bytes."""
_STATIC_ENTRIES: Final = 61
_TIMEOUT: Final = b"grpc-timeout"
_TIMEOUT_LITERALS: Final = (b"\x89\x9a\xca\xc8\xb2MIOj\x7f", b"\x0c" + _TIMEOUT)
"""The header name as a literal, with and without Huffman coding."""


class Malformed(Exception):
    """The block cannot be decoded, which invalidates the connection's HPACK state."""


class Block[T]:
    """A decoded block: its parsed content, and the value of `grpc-timeout`, if any."""

    __slots__ = ("content", "timeout")

    def __init__(self, content: T, timeout: bytes | None) -> None:
        self.content = content
        self.timeout = timeout


def encoded(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode headers as literals without indexing, which mean the same on every connection."""
    return b"".join(b"\0" + _encoded_string(name) + _encoded_string(value) for name, value in headers)


class _CacheEntry:
    """A cache entry. `timeout_at` is the offset of the timeout's value, or -1."""

    __slots__ = ("adds_to_table", "content", "timeout_at")

    def __init__(self, timeout_at: int, content: Any, adds_to_table: bool) -> None:
        self.timeout_at = timeout_at
        self.content = content
        self.adds_to_table = adds_to_table


class KnownBlocks[T]:
    """The cache of decoded blocks. `parse` converts a block's headers to the content that is cached."""

    def __init__(self, parse: Callable[[Headers], T]) -> None:
        self.parse = parse
        self._known: dict[bytes, _CacheEntry] = {}
        """Keyed by the block without its timeout's value. That value's offset is compared too, or a header
        value containing the name's bytes could make two blocks collide."""

    def find(self, block: bytes, *, has_table: bool) -> Block[T] | None:
        """Look up a block. With `has_table`, the connection's dynamic table is in use, so a block that adds
        to it must be decoded."""
        timeout_at = _timeout_offset(block)
        if timeout_at < 0:
            entry = self._known.get(block)
            if entry is None or entry.timeout_at >= 0 or (has_table and entry.adds_to_table):
                return None
            return Block(entry.content, None)
        size = block[timeout_at] & _LENGTH_MASK
        end = timeout_at + 1 + size
        entry = self._known.get(block[:timeout_at] + block[end:])
        if (
            entry is None
            or entry.timeout_at != timeout_at
            or (has_table and entry.adds_to_table)
            or size == _LENGTH_MASK
            or end > len(block)
        ):
            return None
        value = block[timeout_at + 1 : end]
        return Block(entry.content, _huffman_decoded(value) if block[timeout_at] & _HUFFMAN_BIT else value)

    def remember(self, block: bytes, content: T) -> None:
        """Cache a decoded block, if it means the same on every connection."""
        if len(block) > CACHED_BLOCK_BYTES_MAX:
            return
        literals: list[tuple[int, int, bool]] = []
        for literal in _literals(block):
            if literal is None:
                return
            literals.append(literal)
        timeout_at = _timeout_offset(block)
        adds_to_table = any(is_added for _, _, is_added in literals)
        timeout_offsets = [
            value_at for name_at, value_at, _ in literals if block[name_at:value_at] in _TIMEOUT_LITERALS
        ]
        if timeout_at >= 0 and (
            timeout_offsets != [timeout_at] or block[timeout_at] & _LENGTH_MASK == _LENGTH_MASK
        ):
            return
        if len(self._known) >= BLOCK_CACHE_SIZE:
            self._known.clear()
        if timeout_at < 0:
            self._known[block] = _CacheEntry(-1, content, adds_to_table)
        else:
            end = timeout_at + 1 + (block[timeout_at] & _LENGTH_MASK)
            self._known[block[:timeout_at] + block[end:]] = _CacheEntry(timeout_at, content, adds_to_table)


class BlockReader[T]:
    """Decodes the blocks of one connection.

    Our settings ask for no dynamic table, but several clients acknowledge that and go on using the default
    one. So the table is dropped only when a block says so.
    """

    def __init__(self, known: KnownBlocks[T]) -> None:
        self._known = known
        self._decoder: hpack.Decoder | None = None
        """Created at the first cache miss. A program that makes a single call needs none, and importing the
        module would take longer than the call."""
        self._has_table = True

    def read(self, block: bytes) -> Block[T]:
        """Decode a block. Raises Malformed."""
        if block.startswith(NO_TABLE):
            self._drop_table()
            block = block[len(NO_TABLE) :]
        if (cached_block := self._known.find(block, has_table=self._has_table)) is not None:
            return cached_block
        headers = self._decode(block)
        timeout = next((value for name, value in headers if name == _TIMEOUT), None)
        content = self._known.parse([header for header in headers if header[0] != _TIMEOUT])
        if len(headers) <= CACHED_HEADERS_MAX:
            self._known.remember(block, content)
        return Block(content, timeout)

    def _drop_table(self) -> None:
        self._has_table = False
        if self._decoder is not None:
            self._decoder.header_table_size = 0

    def _decode(self, block: bytes) -> Headers:
        import hpack

        if self._decoder is None:
            self._decoder = hpack.Decoder(HEADER_LIST_BYTES_MAX)
            if not self._has_table:
                self._decoder.header_table_size = 0
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, True)]
        except hpack.HPACKError as error:
            raise Malformed(str(error)) from None
        self._has_table = self._decoder.header_table_size > 0
        return headers


# A fixed client timeout reaches us as a few thousand different values.
@lru_cache(maxsize=4096)
def _huffman_decoded(value: bytes) -> bytes:
    """Decode a Huffman-coded string. Raises Malformed."""
    from hpack import HPACKError
    from hpack.huffman_table import decode_huffman

    try:
        return decode_huffman(value)
    except HPACKError as error:
        raise Malformed(str(error)) from None


def _encoded_string(value: bytes) -> bytes:
    size = len(value)
    if size < 127:
        return bytes((size,)) + value
    size -= 127
    length = bytearray((127,))
    while size >= 128:
        length.append(size & 127 | 128)
        size >>= 7
    length.append(size)
    return bytes(length) + value


def _timeout_offset(block: bytes) -> int:
    """Return the offset of grpc-timeout's length-prefixed value; -1 if there is none."""
    for name in _TIMEOUT_LITERALS:
        if (at := block.find(name)) >= 0 and at + len(name) < len(block):
            return at + len(name)
    return -1


def _literals(block: bytes) -> Iterator[tuple[int, int, bool] | None]:
    """For each literal field, yield the offsets of its name and value, and whether it is added to the dynamic
    table. Yield None for a field that uses or resizes that table. The block must be well-formed."""
    at = 0
    while at < len(block):
        first_byte = block[at]
        if first_byte & 0x80:  # a whole field from a table
            index, at = _decode_integer(block, at, 7)
            if index > _STATIC_ENTRIES:
                yield None
            continue
        if first_byte & 0x60 == 0x20:  # a table size update
            yield None
            return
        is_added = bool(first_byte & 0x40)
        index, at = _decode_integer(block, at, 6 if is_added else 4)
        name_at = at
        if index > _STATIC_ENTRIES:
            yield None
        if index == 0:
            size, at = _decode_integer(block, at, 7)
            at += size
        yield name_at, at, is_added
        size, at = _decode_integer(block, at, 7)
        at += size


def _decode_integer(block: bytes, at: int, prefix_bits: int) -> tuple[int, int]:
    """Decode an integer (RFC 7541, 5.1), and return it with its end offset."""
    prefix_max = (1 << prefix_bits) - 1
    value = block[at] & prefix_max
    at += 1
    if value < prefix_max:
        return value, at
    shift = 0
    while True:
        value += (block[at] & 127) << shift
        shift += 7
        at += 1
        if block[at - 1] < 128:
            return value, at
