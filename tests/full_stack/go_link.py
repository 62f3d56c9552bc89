"""A model of how etcd's library for Go uses its endpoints."""

from contextlib import asynccontextmanager
from itertools import cycle

import trio

from clientctl.user import AUTH
from raftd.services.redirects import NO_CONNECTION
from raftd.shared.errors import UNAVAILABLE, Status, never_sent
from raftd.shared.metadata import CLIENT_API_VERSION

BACKOFF_S = 0.025
ATTEMPTS = 100


class GoLink:
    """Takes the links in turn. With a `sign_in` request, it signs in before each stream."""

    def __init__(self, links, sign_in=None):
        self._sign_in, self._metadata = sign_in, {CLIENT_API_VERSION: "3.5"}
        self._links, self._turns = links, {}

    def _next_link(self, method):
        # Go has one rotation for all methods. With one each, every kind of call meets the first endpoint.
        return next(self._turns.setdefault(method, cycle(self._links)))

    async def unary(self, method, request, *, timeout=None):
        deadline = trio.current_time() + (timeout or 60)
        for _ in range(ATTEMPTS):
            try:
                return await self._next_link(method).unary(
                    method, request, timeout=deadline - trio.current_time(), metadata=self._metadata
                )
            except Status as status:
                is_repeatable = request is self._sign_in and status.code == UNAVAILABLE
                if not (NO_CONNECTION.matches(status) or never_sent(status) or is_repeatable):
                    raise
            await trio.sleep(BACKOFF_S)
        raise NO_CONNECTION.status()

    @asynccontextmanager
    async def stream(self, method):
        if self._sign_in:
            self._metadata["token"] = (await self.unary(AUTH["Authenticate"], self._sign_in)).token
        async with self._next_link(method).stream(method, metadata=self._metadata) as stream:
            yield stream
