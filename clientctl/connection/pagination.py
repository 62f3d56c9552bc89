"""The Trio client's methods for reading a range page by page."""

from abc import ABC, abstractmethod

import trio

from clientctl.arguments.durations import Duration
from clientctl.arguments.key_ranges import Data
from clientctl.connection.page_reader import PageReader, ReadRange
from clientctl.handles.waits import Reader
from clientctl.requests import Consistency, range_request
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse


class Pages(Reader[RangeResponse]):
    """An async iterator over the pages of a range.

    Each page holds about `PAGE_BYTES`, estimated from the previous page. A range that the server must sort or
    filter is returned as a single page.
    """

    def __init__(self, read: ReadRange, request: RangeRequest, timeout: Duration | None) -> None:
        super().__init__()
        self._pages = PageReader(read, request, timeout)
        self._reading = trio.Lock()

    async def _next_item(self) -> RangeResponse:
        with self._waits.wait():
            async with self._reading:  # tasks that share the iterator would request the same page
                return await anext(self._pages)


class PagedReads(ABC):
    """The pagination methods of `clientctl.client.Client`."""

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
        timeout: Duration | None = None,
    ) -> Pages:
        """Read a range of any size, specified as in `get`. Returns an iterator of RangeResponse.

        All pages are read at the revision of the first; `count` and `more` refer to the whole range. Raises
        `InvalidRequest` if that revision is compacted in the meantime. `timeout` applies to each page.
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

    def execute_range_pages(self, request: RangeRequest, *, timeout: Duration | None = None) -> Pages:
        """Like `get_pages`, but takes a request message."""
        return Pages(self.execute_range, request, timeout)

    @abstractmethod
    async def execute_range(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: Duration | None = None
    ) -> RangeResponse:
        """Execute a range request. `min_revision` is as in `get`."""
