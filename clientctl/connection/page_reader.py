"""Reads a range of any size page by page, at one revision. It needs no event loop."""

import math
from collections.abc import Awaitable
from typing import Final, Protocol, Self

from clientctl.arguments.durations import Duration
from clientctl.errors import HistoryForked, NotDone
from raftd.shared import errors
from raftd.shared.lineage import differ
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse

PAGE_BYTES: Final = 1 << 20
"""The target size of a page of a large range."""
PAGE_KEYS_FIRST: Final = 100
"""Keys in the first page, before their sizes are known. If very large values make the page exceed the
server's limit, it is retried with fewer keys."""
PAGE_KEYS_MAX: Final = 10_000
"""The most keys in a page."""
PAGE_GROWTH_MAX: Final = 10
"""The largest factor by which the key count grows from one page to the next. A page that exceeds the server's
limit shrinks by the same factor."""
PAGE_SPAN_GROWTH_MAX: Final = 16
"""The largest factor by which a request's key span grows over the previous one's, where keys are sparse."""


class ReadRange(Protocol):
    def __call__(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: Duration | None = None
    ) -> Awaitable[RangeResponse]: ...


class PageReader:
    """An async iterator over the pages of a range, for one task.

    A server counts all keys in the requested range, however few it returns. So only the first request covers
    the whole range; each later one ends where it is expected to contain twice the keys needed.
    """

    def __init__(self, read: ReadRange, request: RangeRequest, timeout: Duration | None) -> None:
        self._read = read
        self._timeout = timeout
        self._next_request: RangeRequest | None = RangeRequest()
        self._next_request.CopyFrom(request)
        self._range_end = request.range_end
        self._is_single_page = not _can_paginate(request)
        if not self._is_single_page:
            # Results are ascending anyway, and an explicit sort order makes the server read the whole range.
            self._next_request.sort_order = RangeRequest.NONE
        self._page_keys = PAGE_KEYS_FIRST
        self._keys_left = request.limit if request.limit > 0 else math.inf
        """How many keys the caller still wants."""
        self._span_factor = 2
        """The next request's key span, as a multiple of the last one's."""
        # Set by the first page.
        self._range_keys = 0
        self._revision = 0
        self._cluster_id = 0
        self._keys_returned = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RangeResponse:
        while (request := self._next_request) is not None:
            reply = await self._read_page(request)
            if self._is_single_page:
                self._next_request = None
                return reply
            if differ(self._cluster_id, reply.header.cluster_id):
                raise HistoryForked(reply.header.revision)
            is_first = not self._revision
            self._advance(request, reply)
            if reply.kvs or is_first:
                return reply
        raise StopAsyncIteration

    async def _read_page(self, request: RangeRequest) -> RangeResponse:
        """Read one page, retrying with fewer keys if the reply is too large."""
        while True:
            if not self._is_single_page:
                request.limit = int(min(self._page_keys, self._keys_left))
            try:
                return await self._read(request, min_revision=self._revision, timeout=self._timeout)
            except NotDone as error:
                if self._is_single_page or error.code != errors.RESOURCE_EXHAUSTED or request.limit == 1:
                    raise
                self._page_keys = max(1, request.limit // PAGE_GROWTH_MAX)

    def _advance(self, request: RangeRequest, reply: RangeResponse) -> None:
        """Prepare the next page's request, and make the reply's `count` and `more` refer to the whole
        range."""
        if not self._revision:
            self._revision = request.revision = request.revision or reply.header.revision
            self._range_keys, self._cluster_id = reply.count, reply.header.cluster_id
        key_count = len(reply.kvs)
        self._keys_returned += key_count
        self._keys_left -= key_count
        key = reply.kvs[-1].key + b"\0" if reply.more else request.range_end
        is_last = key == self._range_end or self._keys_returned == self._range_keys or not self._keys_left
        reply.count, reply.more = self._range_keys, self._keys_returned < self._range_keys
        if is_last:
            self._next_request = None
            return
        if key_count:
            keys_that_fit = PAGE_BYTES * key_count // reply.ByteSize()
            self._page_keys = max(1, min(keys_that_fit, key_count * PAGE_GROWTH_MAX, PAGE_KEYS_MAX))
        span_start = reply.kvs[0].key if key_count > 1 else request.key
        if key_count:
            self._span_factor = max(2, min(2 * self._page_keys // key_count, PAGE_SPAN_GROWTH_MAX))
        else:
            self._span_factor **= 2  # otherwise a gap between long keys would take one request per byte
        request.range_end = key_beyond(span_start, key, self._span_factor, self._range_end)
        request.key = key


def key_beyond(span_start: bytes, key: bytes, times: int, range_end: bytes) -> bytes:
    """Extrapolate: return `key + times * (key - span_start)`, capped at `range_end`.

    Keys are treated as base-256 fractions. Keys that differ only in trailing zeros are then equal, and their
    distance is taken to be one.
    """
    size = max(len(span_start), len(key)) + 1
    low, high = (int.from_bytes(digits.ljust(size, b"\0"), "big") for digits in (span_start, key))
    beyond = high + max(1, high - low) * times
    if beyond >> 8 * size:  # the result has more than `size` bytes
        return range_end
    end = beyond.to_bytes(size, "big")
    return end if range_end == b"\0" else min(end, range_end)


def _can_paginate(request: RangeRequest) -> bool:
    """True if the request can be paginated: it is for a range, in key order, unfiltered and not
    count-only."""
    is_sorted = request.sort_target != RangeRequest.KEY or request.sort_order == RangeRequest.DESCEND
    has_filter = (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )
    return bool(request.range_end) and not (request.count_only or is_sorted or has_filter)
