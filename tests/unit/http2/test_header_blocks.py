"""Header blocks against the `hpack` package: cached ones decode correctly, and malformed ones end the
connection."""

import hpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftd.shared.http2 import frames, header_blocks
from raftd.shared.http2.frames import ErrorCode
from raftd.shared.http2.header_blocks import BlockReader, KnownBlocks, Malformed, encoded
from tests.unit.http2.wire import ENDED, REQUEST, failure, headers, server

TIMEOUT = b"grpc-timeout"
PLAIN_NAME = b"\x0c" + TIMEOUT
HUFFMAN_NAME = bytes.fromhex("899acac8b24d494f6a7f")
assert hpack.Decoder().decode(b"\0" + HUFFMAN_NAME + b"\0", raw=True) == [(TIMEOUT, b"")]

INDEXED, PLAIN, NEVER = "indexed", "plain", "never indexed"


def meaning(block):
    return block.content, block.timeout


def field(name: bytes, value: bytes, form: str, name_huffman: bool, value_huffman: bool, encoder) -> bytes:
    """A literal field as RFC 7541, 6.2, has it; `encoder` keeps the dynamic table."""
    if form == INDEXED:
        return encoder.encode([(name, value)], huffman=value_huffman)
    first = b"\x10" if form == NEVER else b"\0"
    return first + string(name, name_huffman) + string(value, value_huffman)


def string(value: bytes, is_huffman: bool) -> bytes:
    if not is_huffman:
        return encoded(((b"", value),))[2:]
    coded = hpack.huffman.HuffmanEncoder(
        hpack.huffman_constants.REQUEST_CODES, hpack.huffman_constants.REQUEST_CODES_LENGTH
    ).encode(value)
    length = bytearray(string(coded, False)[: -len(coded)] if coded else b"\0")
    length[0] |= 0x80
    return bytes(length) + coded


names = st.one_of(
    st.just(TIMEOUT),
    st.sampled_from(
        (b":method", b":path", b"te", b"a", b"x" + PLAIN_NAME, b"x" + HUFFMAN_NAME, b"user-agent")
    ),
)
values = st.one_of(
    st.sampled_from(
        (b"", b"1S", b"20m", b"POST", PLAIN_NAME, b"\0" + PLAIN_NAME + b"\x021S", HUFFMAN_NAME + b"\x021S")
    ),
    st.binary(max_size=4),
    st.integers(120, 300).map(lambda size: b"v" * size),
)
fields = st.tuples(names, values, st.sampled_from((PLAIN, NEVER, INDEXED)), st.booleans(), st.booleans())
blocks = st.lists(st.tuples(st.lists(fields, max_size=5), st.booleans()), min_size=1, max_size=8)


@pytest.mark.slow
@given(blocks, st.integers(0, 8))
def test_cached_blocks_decode_like_uncached_ones(blocks, dropped_at) -> None:
    """Each block is read twice on a connection that uses the dynamic table, and once on one that does not.
    Blocks that differ in the timeout only are frequent: the second time its value is another."""
    known = KnownBlocks(tuple)
    ours, encoder = BlockReader(known), hpack.Encoder()
    for index, (block, changes_timeout) in enumerate(blocks):
        if index == dropped_at:
            encoder.header_table_size = 0
        for turn in (0, 1):
            if turn and changes_timeout:
                block = [(name, b"7H" if name == TIMEOUT else value, *how) for name, value, *how in block]
            new_table_size = encoder.encode([])
            wire = new_table_size + b"".join(field(*each, encoder) for each in block)
            found = ours.read(wire)
            timeouts = [value for name, value, *_ in block if name == TIMEOUT]
            assert found.timeout == (timeouts[0] if timeouts else None)
            assert found.content == tuple((name, value) for name, value, *_ in block if name != TIMEOUT)
            if all(form != INDEXED for _, _, form, _, _ in block):
                assert meaning(BlockReader(known).read(wire)) == meaning(found)


@given(st.binary(max_size=60))
@example(b"\x00")
@example(b"\x00\x01")
@example(b"\x00" + HUFFMAN_NAME)
@example(b"\x00" + PLAIN_NAME)
def test_any_bytes_are_read_or_malformed(data) -> None:
    known = KnownBlocks(tuple)
    try:
        first = BlockReader(known).read(data)
    except Malformed:
        with pytest.raises(Malformed):
            BlockReader(known).read(data)
    else:
        assert meaning(BlockReader(known).read(data)) == meaning(first)
        assert meaning(first) == meaning(BlockReader(KnownBlocks(tuple)).read(data))


@pytest.mark.parametrize("name", [PLAIN_NAME, HUFFMAN_NAME])
def test_blocks_are_cached_whatever_their_timeout(name: bytes) -> None:
    parsed = []
    known = KnownBlocks(parsed.append)
    after = encoded(((b"a", b"b"),))
    for value in (b"1S", b"99999999n", b""):
        block = REQUEST + b"\0" + name + bytes((len(value),)) + value + after
        assert BlockReader(known).read(block).timeout == value
    assert len(parsed) == 1


def test_blocks_for_a_zero_size_table_are_cached() -> None:
    """As grpcio sends them. Where the table has space they are decoded: the next block may refer to them."""
    parsed = []
    known = KnownBlocks(parsed.append)
    block = b"\x40\x01a\x01b" + b"\x40" + PLAIN_NAME + b"\x021S" + b"\x44\x02/p"
    with_table, without = BlockReader(known), BlockReader(known)
    without.read(b"\x20")
    parsed.clear()
    for reader, times_parsed in ((without, 1), (without, 1), (with_table, 2), (without, 2)):
        assert reader.read(block).timeout == b"1S"
        assert len(parsed) == times_parsed
    with_table.read(b"\xc0")  # the third newest of the table
    assert parsed[-1] == [(b"a", b"b")]


@pytest.mark.parametrize("name", [PLAIN_NAME, HUFFMAN_NAME])
def test_a_truncated_cached_block_is_malformed(name: bytes) -> None:
    known = KnownBlocks(tuple)
    block = REQUEST + b"\0" + name + b"\x021S"
    BlockReader(known).read(block)
    for size in range(len(REQUEST) + 1, len(block)):
        with pytest.raises(Malformed):
            BlockReader(known).read(block[:size])


def test_the_block_cache_is_bounded() -> None:
    known = KnownBlocks(tuple)
    reader = BlockReader(known)
    for number in range(header_blocks.BLOCK_CACHE_SIZE + 10):
        reader.read(encoded(((b"a", b"%d" % number),)))
    assert len(known._known) == 10
    reader.read(encoded(((b"a", bytes(header_blocks.CACHED_BLOCK_BYTES_MAX)),)))
    reader.read(b"\x90" * (header_blocks.CACHED_HEADERS_MAX + 1))
    assert len(known._known) == 10


MALFORMED = {
    "2.3.3 an index over both tables": b"\xc6",
    "2.3.3 a name's index over both tables": b"\x7f\x07\x01a",
    "4.2 a new size of the table at the end": b"\x82\x20",
    "5.1 an integer without end": b"\xff" + b"\x80" * 100,
    "5.2 Huffman padding of more than 7 bits": b"\0\x01a\x82\x1f\xff",
    "5.2 Huffman padding of zeros": b"\0\x01a\x81\x18",
    "5.2 Huffman's end of string": b"\0\x01a\x84\xff\xff\xff\xff",
    "6.1 index 0": b"\x80",
    "6.3 a table larger than the setting": b"\x3f\xe2\x1f",
    "a name cut off": b"\0\x05a",
    "a value missing": b"\0\x01a",
    "more headers than the maximum": b"\x90" * 1200,
    "a header repeated from the table": b"\x40\x01a\x7f\xa1\x1e" + b"b" * 4000 + b"\xbe" * 20,
}


@pytest.mark.parametrize("block", MALFORMED.values(), ids=MALFORMED)
def test_malformed_block_ends_connection(block: bytes) -> None:
    assert failure(server(), headers(1, ENDED, block)) == ErrorCode.COMPRESSION_ERROR


def test_the_dynamic_table_lasts_until_a_block_drops_it() -> None:
    connection = server()
    block = REQUEST + b"\x40\x01a\x01b"
    connection.receive(frames.frame(frames.SETTINGS, frames.ACK, 0))
    assert len(connection.receive(headers(1, block=block) + headers(3, block=REQUEST + b"\xbe"))) == 2
    assert len(connection.receive(headers(5, block=b"\x20" + block))) == 1
    assert failure(connection, headers(7, block=REQUEST + b"\xbe")) == ErrorCode.COMPRESSION_ERROR
