"""Finds where to split a large range, so that several nodes can read it in parallel."""

from typing import Final

from raftd.kv.mvcc.range_scan import RangeScan
from raftd.kv.mvcc.store import View, interval
from raftd.kv.requests.ranges import is_by_key
from raftd.kv.schema import key_encoding
from raftd.kv.schema.tables import BlockReader
from raftd.shared.pb import kv_pb2, rpc_pb2

MIN_BLOCKS_PER_PART: Final = 64
"""About 20,000 keys. Reading fewer is faster than asking another node."""


def find_split_points(
    view: View, reader: BlockReader, request: rpc_pb2.RangeRequest, parts: int
) -> rpc_pb2.RangeResponse | None:
    """Return a reply whose `kvs` hold only the first key of each part but the first, or None if the range
    should not be split.

    `count` is that of the whole range, and the parts must be read at `header.revision`. Raises Status if the
    revision is compacted or in the future.
    """
    keys = interval(request.key, request.range_end)
    if keys is None or request.limit > 0 or request.count_only or not is_by_key(request):
        return None
    revision = view.readable(request.revision)
    starts = key_encoding.block_starts(reader, *keys)
    parts = min(parts, len(starts) // MIN_BLOCKS_PER_PART)
    if parts < 2:
        return None
    split_points = [starts[len(starts) * number // parts] for number in range(1, parts)]
    scan = RangeScan(view, request.key, request.range_end, revision, view.counts, is_page=False)
    response = rpc_pb2.RangeResponse(
        kvs=[kv_pb2.KeyValue(key=key) for key in split_points], count=scan.count()
    )
    response.header.revision = revision
    return response
