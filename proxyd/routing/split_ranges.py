"""Splits a large range among nodes, and joins their replies.

When the metadata `raftd.shared.metadata.RANGE_PARTS` is set, a node answers a large range with split points
instead of its keys.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from raftd.shared import errors
from raftd.shared.encoding.protobuf_wire import varint
from raftd.shared.http2.chunks import Chunks, Serialized, beginning, pieces_of
from raftd.shared.limits import REPLY_BYTES_MAX
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_end

PARTS_MAX: Final = 8
SPLIT_POINTS_BYTES_MAX: Final = 8 * 1024
"""A longer reply cannot be split points: `PARTS_MAX` of the longest ones take half as much."""
_COUNT: Final = b"\x20"  # field 4, varint: `RangeResponse.count`
_COUNT_BYTES_MAX: Final = 11


def split_points_of(reply: Serialized) -> rpc_pb2.RangeResponse | None:
    """Parse a node's answer as split points. Return None for an ordinary reply, whose keys have revisions."""
    if isinstance(reply, Chunks) or len(reply) > SPLIT_POINTS_BYTES_MAX:
        return None
    response = rpc_pb2.RangeResponse.FromString(reply)
    return response if response.kvs and not response.kvs[0].mod_revision else None


def parts_of(request: bytes, split_points: rpc_pb2.RangeResponse) -> list[bytes]:
    """Return a request for each part, all at the same revision."""
    parsed = rpc_pb2.RangeRequest.FromString(request)
    parsed.revision = split_points.header.revision
    parts = []
    for start, end in pairwise([parsed.key, *(pair.key for pair in split_points.kvs), parsed.range_end]):
        parsed.key, parsed.range_end = start, end
        parts.append(parsed.SerializeToString())
    return parts


def joined_replies(
    request: bytes, split_points: rpc_pb2.RangeResponse, replies: Sequence[Serialized]
) -> Chunks:
    """Return the reply to the whole range. Raises Status if it is too large."""
    if sum(map(len, replies)) > REPLY_BYTES_MAX:
        raise errors.REPLY_TOO_LARGE.status()
    last = beginning(replies[-1])
    summary = rpc_pb2.RangeResponse.FromString(last[: header_end(last)])
    if rpc_pb2.RangeRequest.FromString(request).revision <= 0:
        # The nodes may have advanced meanwhile, but a client watches from the revision in the header.
        summary.header.revision = split_points.header.revision
    pieces = [summary.SerializeToString()]
    for reply in replies:
        pieces += _keys_of(reply)
    return Chunks([*pieces, _COUNT + varint(split_points.count)] if split_points.count else pieces)


def _keys_of(reply: Serialized) -> list[bytes]:
    """Return the pieces of a part's reply between its header and its count, which ends it if it has keys."""
    pieces = list(pieces_of(reply))
    excess = header_end(beginning(reply))
    while pieces and excess >= len(pieces[0]):
        excess -= len(pieces.pop(0))
    if not pieces:
        return []
    pieces[0] = pieces[0][excess:]
    tail = pieces.pop()
    while pieces and len(tail) < _COUNT_BYTES_MAX:
        tail = pieces.pop() + tail
    at = len(tail) - 2
    while tail[at] >= 0x80:  # back through the varint to its tag
        at -= 1
    return [*pieces, tail[:at]]
