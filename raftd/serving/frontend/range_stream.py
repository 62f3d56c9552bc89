"""etcd's RangeStream: a range of any size as a stream of pages, all read at one revision.

Only one page is in memory at a time, and the next is read when the client has capacity for it.
"""

from typing import Final

from raftd.serving.transport.local_calls import invoke
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse, RangeStreamResponse
from raftd.shared.transport.call import Call, Start

FIRST_PAGE_KEYS: Final = 10
PAGE_KEYS_MAX: Final = 10_000
PAGE_BYTES: Final = REQUEST_BYTES_MAX
GROW_BELOW_BYTES: Final = PAGE_BYTES // 2
SHRINK_ABOVE_BYTES: Final = 2 * PAGE_BYTES
"""As in etcd: after a page outside this range, the next has twice or half as many keys."""


async def stream_range(read: Start, request: RangeRequest, call: Call) -> None:
    """Fetch the pages with `read`, and send them. Merged, the pages are the reply to Range; only the last has
    `header`, `more` and `count`."""
    _check_supported(request)
    keys_left, page_keys = request.limit if request.limit > 0 else float("inf"), FIRST_PAGE_KEYS
    summary: RangeResponse | None = None
    while True:
        request.limit = int(min(keys_left, page_keys))
        reply = bytes(await invoke(read, request.SerializeToString(), call))
        page = RangeResponse.FromString(reply)
        if summary is None:
            summary = RangeResponse(header=page.header, count=page.count)
            request.revision = request.revision if request.revision > 0 else page.header.revision
        keys_left -= len(page.kvs)
        if not (page.more and keys_left):
            summary.more = page.more
            summary.kvs.extend(page.kvs)
            await call.send(RangeStreamResponse(range_response=summary))
            return
        await call.send(RangeStreamResponse(range_response=RangeResponse(kvs=page.kvs)))
        request.key = page.kvs[-1].key + b"\0"
        if len(reply) < GROW_BELOW_BYTES:
            page_keys = min(2 * page_keys, PAGE_KEYS_MAX)
        elif len(reply) > SHRINK_ABOVE_BYTES:
            page_keys = max(page_keys // 2, 1)


def _check_supported(request: RangeRequest) -> None:
    if request.sort_target != RangeRequest.KEY or request.sort_order == RangeRequest.DESCEND:
        raise Status(errors.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    ):
        raise Status(errors.UNIMPLEMENTED, "RangeStream does not support revision filters")
