"""Returns to a member that is out of rotation if no other endpoint can serve.

Such a member refuses the calls of a client that says it has other endpoints (`raftd.services.redirects`).
"""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor

from clientctl.connection.link import Link, WrappedLink
from clientctl.errors import never_sent
from raftd.shared.errors import Status
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS
from raftd.shared.reasons import Reason
from raftd.shared.transport.stream import MessageStream

_NO_OTHERS: Final = {HAS_OTHER_ENDPOINTS: "false"}


class LastResort(WrappedLink):
    """A link whose calls wait at a member that is out of rotation, instead of being refused."""

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """See `Link.unary`."""
        merged = {**(metadata or {}), **_NO_OTHERS}
        return await self.wrapped.unary(method, request, timeout=timeout, metadata=merged)

    def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[MessageStream]:
        """See `Link.stream`."""
        return self.wrapped.stream(method, request, metadata={**(metadata or {}), **_NO_OTHERS})


class Redirects:
    """The endpoints that have refused a caller because they are out of rotation. They are forgotten as soon
    as a call reaches any other server."""

    def __init__(self) -> None:
        self.addresses: set[str] = set()

    def on_failure(self, address: str, error: Status) -> None:
        if error.reason is Reason.STANDS_ASIDE:
            self.addresses.add(address)
        elif not never_sent(error):
            self.clear()

    def clear(self) -> None:
        self.addresses.clear()

    def link_for(self, address: str, link: Link) -> Link:
        """Return the link on which to call `address`. It is a `LastResort` if that endpoint has refused the
        caller before."""
        return LastResort(link) if address in self.addresses else link
