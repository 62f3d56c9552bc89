"""Tells where a large range can be divided, so that several nodes read it together."""

from typing import Final

from raftd.kv.mvcc.range_scan import RangeScan
from raftd.kv.mvcc.store import View, interval
from raftd.kv.requests.ranges import is_by_key
from raftd.kv.schema import key_encoding
from raftd.kv.schema.tables import BlockReader
from raftd.shared.pb import kv_pb2, rpc_pb2

BLOCKS_OF_A_PART: Final = 64
"""Some 20,000 keys: fewer are read sooner than another node is asked."""


def find_split_points(
    view: View, reader: BlockReader, request: rpc_pb2.RangeRequest, parts: int
) -> rpc_pb2.RangeResponse | None:
    """Return the first keys of all parts but the first one: `kvs` has nothing else. `count` is that of the
    whole range at `header.revision`, at which the parts are to be read. None if the range is to be read as a
    whole. Raises Status for the revision."""
    keys = interval(request.key, request.range_end)
    if keys is None or request.limit > 0 or request.count_only or not is_by_key(request):
        return None
    revision = view.readable(request.revision)
    starts = key_encoding.block_starts(reader, *keys)
    parts = min(parts, len(starts) // BLOCKS_OF_A_PART)
    if parts < 2:
        return None
    borders = [starts[len(starts) * number // parts] for number in range(1, parts)]
    selection = RangeScan(view, request.key, request.range_end, revision, view.counts, is_page=False)
    response = rpc_pb2.RangeResponse(
        kvs=[kv_pb2.KeyValue(key=key) for key in borders], count=selection.count()
    )
    response.header.revision = revision
    return response
