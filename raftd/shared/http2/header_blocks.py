"""Header blocks (HPACK, RFC 7541): written without state, and recognised where they are known.

A client sends the same bytes for the same method again and again. Blocks that neither use nor change the
dynamic table mean the same on every connection, so one bounded table leads from their bytes to what they say;
only unknown ones are decoded. `grpc-timeout`, which differs in each call, is cut out first.

grpcio asks for all its headers to be put into the dynamic table, even if that has no room. Then this changes
nothing, and such blocks are known as well.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

if TYPE_CHECKING:
    import hpack

T = TypeVar("T")
Headers = list[tuple[bytes, bytes]]

HEADER_LIST_BYTES_MAX: Final = 64 * 1024
"""Decoded headers of one block: a few bytes can stand for many."""
BLOCKS_REMEMBERED: Final = 4096
"""Known blocks; when there are more, all are forgotten."""
REMEMBERED_BYTES_MAX: Final = 2048
"""Longer blocks are decoded each time."""

HEADERS_REMEMBERED_MAX: Final = 64
"""Blocks with more are decoded each time too: one byte can stand for a header."""

NO_TABLE: Final = b"\x20"
"""At the beginning of a block: the dynamic table is empty, and not used from here on."""

_STATIC_ENTRIES: Final = 61
_TIMEOUT: Final = b"grpc-timeout"
_TIMEOUT_LITERALS: Final = (b"\x89\x9a\xca\xc8\xb2MIOj\x7f", b"\x0c" + _TIMEOUT)
"""The name as a literal, with and without Huffman's code."""


class Malformed(Exception):
    """The block cannot be decoded; the connection's state is lost."""


class Block(Generic[T]):
    """A decoded block: what it says, and the value of `grpc-timeout`, if it has one."""

    __slots__ = ("content", "timeout")

    def __init__(self, content: T, timeout: bytes | None) -> None:
        self.content = content
        self.timeout = timeout


def encoded(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """A block that means the same on every connection: literals that are not indexed."""
    return b"".join(b"\0" + _string(name) + _string(value) for name, value in headers)


class _Known:
    """`timeout_at` is where the timeout's value stood; -1: nowhere."""

    __slots__ = ("adds_to_table", "content", "timeout_at")

    def __init__(self, timeout_at: int, content: Any, adds_to_table: bool) -> None:
        self.timeout_at = timeout_at
        self.content = content
        self.adds_to_table = adds_to_table


class KnownBlocks(Generic[T]):
    """`parse` makes of a block's headers what its reader wants to know."""

    def __init__(self, parse: Callable[[Headers], T]) -> None:
        self.parse = parse
        self._known: dict[bytes, _Known] = {}
        """By block without its timeout's value. The place of that is compared, or a value that holds the
        bytes of the name could make one block look like another."""

    def find(self, block: bytes, *, has_table: bool) -> Block[T] | None:
        """`has_table`: the connection's dynamic table has room, so what adds to it has to be decoded."""
        at = _timeout_at(block)
        if at < 0:
            known = self._known.get(block)
            if known is None or known.timeout_at >= 0 or (has_table and known.adds_to_table):
                return None
            return Block(known.content, None)
        size = block[at] & 127
        end = at + 1 + size
        known = self._known.get(block[:at] + block[end:])
        if (
            known is None
            or known.timeout_at != at
            or (has_table and known.adds_to_table)
            or size == 127
            or end > len(block)
        ):
            return None
        value = block[at + 1 : end]
        return Block(known.content, _decoded(value) if block[at] & 128 else value)

    def remember(self, block: bytes, content: T) -> None:
        """Remember a block that could be decoded, if it means the same everywhere."""
        if len(block) > REMEMBERED_BYTES_MAX:
            return
        literals: list[tuple[int, int, bool]] = []
        for literal in _literals(block):
            if literal is None:
                return
            literals.append(literal)
        at = _timeout_at(block)
        adds = any(is_added for _, _, is_added in literals)
        timeouts = [value for name, value, _ in literals if block[name:value] in _TIMEOUT_LITERALS]
        if at >= 0 and (timeouts != [at] or block[at] & 127 == 127):
            return
        if len(self._known) >= BLOCKS_REMEMBERED:
            self._known.clear()
        if at < 0:
            self._known[block] = _Known(-1, content, adds)
        else:
            self._known[block[:at] + block[at + 1 + (block[at] & 127) :]] = _Known(at, content, adds)


class BlockReader(Generic[T]):
    """Decodes the blocks of one connection."""

    def __init__(self, known: KnownBlocks[T]) -> None:
        self._known = known
        self._decoder: hpack.Decoder | None = None
        """Made for the first block that is not known. A program that makes a single call needs none, and
        would wait longer for the module than for the answer."""
        self._has_table = True
        self._table_is_allowed = True

    def table_size_acknowledged(self) -> None:
        """The other side has agreed to use no dynamic table."""
        self._table_is_allowed = False
        if self._decoder is not None:
            self._decoder.max_allowed_table_size = 0
        # It should say so again in its next block, but nginx, which never uses the table, does not.
        self._drop_table()

    def read(self, block: bytes) -> Block[T]:
        """Raises Malformed."""
        if block.startswith(NO_TABLE):
            self._drop_table()
            block = block[len(NO_TABLE) :]
        if (found := self._known.find(block, has_table=self._has_table)) is not None:
            return found
        headers = self._decode(block)
        timeout = next((value for name, value in headers if name == _TIMEOUT), None)
        content = self._known.parse([header for header in headers if header[0] != _TIMEOUT])
        if len(headers) <= HEADERS_REMEMBERED_MAX:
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
            if not self._table_is_allowed:
                self._decoder.max_allowed_table_size = 0
            if not self._has_table:
                self._decoder.header_table_size = 0
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, True)]
        except hpack.HPACKError as error:
            raise Malformed(str(error)) from None
        self._has_table = self._decoder.header_table_size > 0
        return headers


# Timeouts that clients set to the same time reach us with a few hundred different values.
@lru_cache(maxsize=4096)
def _decoded(value: bytes) -> bytes:
    """Decode Huffman's code. Raises Malformed."""
    from hpack.exceptions import HPACKError
    from hpack.huffman_table import decode_huffman

    try:
        return decode_huffman(value)
    except HPACKError as error:
        raise Malformed(str(error)) from None


def _string(value: bytes) -> bytes:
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


def _timeout_at(block: bytes) -> int:
    """Return the place of grpc-timeout's value, which begins with its length; -1 if there is none."""
    for name in _TIMEOUT_LITERALS:
        if (at := block.find(name)) >= 0 and at + len(name) < len(block):
            return at + len(name)
    return -1


def _literals(block: bytes) -> Iterator[tuple[int, int, bool] | None]:
    """Yield the places of each literal field's name and value, and True if it is added to the dynamic table;
    None for a field that uses this table or changes its size. The block is well-formed."""
    at = 0
    while at < len(block):
        first = block[at]
        if first & 0x80:
            index, at = _integer(block, at, 7)
            if index > _STATIC_ENTRIES:
                yield None
            continue
        if first & 0x60 == 0x20:  # a new size of the table
            yield None
            return
        is_added = bool(first & 0x40)
        index, at = _integer(block, at, 6 if is_added else 4)
        name = at
        if index > _STATIC_ENTRIES:
            yield None
        if index == 0:
            size, at = _integer(block, at, 7)
            at += size
        yield name, at, is_added
        size, at = _integer(block, at, 7)
        at += size


def _integer(block: bytes, at: int, prefix_bits: int) -> tuple[int, int]:
    """An integer (RFC 7541, 5.1), and where it ends."""
    most = (1 << prefix_bits) - 1
    value = block[at] & most
    at += 1
    if value < most:
        return value, at
    shift = 0
    while True:
        value += (block[at] & 127) << shift
        shift += 7
        at += 1
        if block[at - 1] < 128:
            return value, at
