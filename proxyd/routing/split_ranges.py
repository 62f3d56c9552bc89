"""Divides a large range among nodes, and joins their replies.

A node that would have a large reply to make names the borders of the parts instead, if it is asked to by
`raftd.shared.limits.RANGE_PARTS`.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from raftd.shared import errors
from raftd.shared.encoding.protobuf_wire import varint
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.limits import REPLY_BYTES_MAX
from raftd.shared.pb import rpc_pb2
from raftd.shared.session_stream.fast_codec import header_only

PARTS_MAX: Final = 8
SPLIT_POINTS_BYTES_MAX: Final = 8 * 1024
"""A longer reply has keys and values: so many parts, with the longest borders, take half as much."""
_COUNT: Final = b"\x20"  # field 4, varint: `RangeResponse.count`


def split_points_of(reply: Serialized) -> rpc_pb2.RangeResponse | None:
    """Return a node's answer that names borders; None for an ordinary reply, whose keys have revisions."""
    if isinstance(reply, Chunks) or len(reply) > SPLIT_POINTS_BYTES_MAX:
        return None
    response = rpc_pb2.RangeResponse.FromString(reply)
    return response if response.kvs and not response.kvs[0].mod_revision else None


def parts_of(request: bytes, borders: rpc_pb2.RangeResponse) -> list[bytes]:
    """Return a request for each part, all at the same revision."""
    whole = rpc_pb2.RangeRequest.FromString(request)
    whole.revision = borders.header.revision
    parts = []
    for start, end in pairwise([whole.key, *(pair.key for pair in borders.kvs), whole.range_end]):
        whole.key, whole.range_end = start, end
        parts.append(whole.SerializeToString())
    return parts


def joined_replies(request: bytes, borders: rpc_pb2.RangeResponse, replies: Sequence[Serialized]) -> Chunks:
    """Return the reply to the whole range. Of the fields of a serialized message that come several times, the
    repeated ones are one list, and the last one of the others counts. Raises Status if it is too large."""
    pieces: list[bytes] = []
    for reply in replies:
        pieces += reply.pieces if isinstance(reply, Chunks) else [reply]
    if sum(map(len, replies)) > REPLY_BYTES_MAX:
        raise Status(*errors.REPLY_TOO_LARGE)
    if rpc_pb2.RangeRequest.FromString(request).revision <= 0:
        # The nodes may have gone on meanwhile, and a client watches from the revision of what it has read.
        pieces.append(header_only(borders.header.revision))
    return Chunks([*pieces, _COUNT + varint(borders.count)])
