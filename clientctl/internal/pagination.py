"""Reads a range of any size page by page, at one revision."""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from typing import Protocol, Self

from clientctl.config import (
    PAGE_BYTES,
    PAGE_GROWTH_MAX,
    PAGE_KEYS_FIRST,
    PAGE_KEYS_MAX,
    PAGE_REACH_GROWTH_MAX,
)
from clientctl.errors import NotDone
from clientctl.internal.key_ranges import Data
from clientctl.requests import Consistency, range_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse


class _Read(Protocol):
    def __call__(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: float | None = None
    ) -> Awaitable[RangeResponse]: ...


class Pages:
    """The replies that together have a range: an async iterator.

    Each page has about `PAGE_BYTES`, as far as the one before it tells. A range that the server has to sort
    or to filter is a single page.

    A server counts all keys of a range for each reply, however few it returns. So only the first request is
    for the whole range. Each other one ends where it should have found twice the keys that it wants.
    """

    def __init__(self, read: _Read, request: RangeRequest, timeout: float | None) -> None:
        self._read = read
        self._timeout = timeout
        self._next: RangeRequest | None = RangeRequest()
        self._next.CopyFrom(request)
        self._range_end = request.range_end
        self._is_whole = not _is_read_in_order(request)
        if not self._is_whole:
            # Ascending is the order anyway, but asked to sort, a server reads the whole range.
            self._next.sort_order = RangeRequest.NONE
        self._keys = PAGE_KEYS_FIRST
        self._keys_left = request.limit if request.limit > 0 else math.inf
        """How many keys the caller still wants."""
        self._reach = 2
        """How much further than the last request the next one reaches."""
        # From the first page on.
        self._count = 0
        self._revision = 0
        self._returned = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RangeResponse:
        """Raises `NotDone`, and StopAsyncIteration after the last page."""
        while (request := self._next) is not None:
            reply = await self._ask(request)
            if self._is_whole:
                self._next = None
                return reply
            is_first = not self._revision
            self._advance(request, reply)
            if reply.kvs or is_first:
                return reply
        raise StopAsyncIteration

    async def _ask(self, request: RangeRequest) -> RangeResponse:
        """Return the reply. If it would be too large, ask for fewer keys."""
        while True:
            if not self._is_whole:
                request.limit = int(min(self._keys, self._keys_left))
            try:
                return await self._read(request, min_revision=self._revision, timeout=self._timeout)
            except NotDone as error:
                if self._is_whole or error.code != errors.RESOURCE_EXHAUSTED or request.limit == 1:
                    raise
                self._keys = max(1, request.limit // PAGE_GROWTH_MAX)

    def _advance(self, request: RangeRequest, reply: RangeResponse) -> None:
        """Prepare the request for the next page, and have the reply speak of the whole range."""
        if not self._revision:
            self._revision = request.revision = request.revision or reply.header.revision
            self._count = reply.count
        found = len(reply.kvs)
        self._returned += found
        self._keys_left -= found
        key = reply.kvs[-1].key + b"\0" if reply.more else request.range_end
        is_over = key == self._range_end or self._returned == self._count or not self._keys_left
        reply.count, reply.more = self._count, self._returned < self._count
        if is_over:
            self._next = None
            return
        if found:
            fitting = PAGE_BYTES * found // reply.ByteSize()
            self._keys = max(1, min(fitting, found * PAGE_GROWTH_MAX, PAGE_KEYS_MAX))
        since = reply.kvs[0].key if found > 1 else request.key
        if found:
            self._reach = max(2, min(2 * self._keys // found, PAGE_REACH_GROWTH_MAX))
        else:
            self._reach **= 2  # or a gap between long keys would take a request for each of their digits
        request.range_end = key_beyond(since, key, self._reach, self._range_end)
        request.key = key


def key_beyond(since: bytes, key: bytes, times: int, range_end: bytes) -> bytes:
    """Return the key that is `times` as far behind `key` as `key` is behind `since`, but at most `range_end`.

    Keys are seen as the digits of fractions. Those that differ by final zeros alone are equal then: their
    distance is one.
    """
    size = max(len(since), len(key)) + 1
    low, high = (int.from_bytes(digits.ljust(size, b"\0"), "big") for digits in (since, key))
    beyond = high + max(1, high - low) * times
    if beyond >> 8 * size:
        return range_end
    end = beyond.to_bytes(size, "big")
    return end if range_end == b"\0" else min(end, range_end)


class PagedReads(ABC):
    """The part of `clientctl.client.Client` that reads large ranges."""

    def get_pages(
        self,
        key: Data,
        range_end: Data | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        limit: int = 0,
        revision: int = 0,
        consistency: Consistency = "linearizable",
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> Pages:
        """Read a range of any size, given as in `get`. The result is an iterator of RangeResponse.

        All pages show the revision of the first one; `count` and `more` are about the whole range. If a
        compaction overtakes that revision, `InvalidRequest` is raised. `timeout` is for each page.
        """
        request = range_request(
            key,
            range_end,
            prefix=prefix,
            from_key=from_key,
            limit=limit,
            revision=revision,
            consistency=consistency,
            keys_only=keys_only,
        )
        return self.execute_range_pages(request, timeout=timeout)

    def execute_range_pages(self, request: RangeRequest, *, timeout: float | None = None) -> Pages:
        """Do a read of any size, as `get_pages`."""
        return Pages(self.execute_range, request, timeout)

    @abstractmethod
    async def execute_range(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: float | None = None
    ) -> RangeResponse:
        """Do a read. `min_revision` is as in `get`."""


def _is_read_in_order(request: RangeRequest) -> bool:
    """True if a server returns all the keys that it reads, in the order in which it reads them."""
    is_sorted = request.sort_target != RangeRequest.KEY or request.sort_order == RangeRequest.DESCEND
    has_filter = (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )
    return bool(request.range_end) and not (request.count_only or is_sorted or has_filter)
