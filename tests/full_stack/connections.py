"""The two access paths to the cluster: clientctl's library, and etcd's plain calls over gRPC or JSON.

All methods raise `KeyValueError`. `credentials` signs in if necessary. `follow` passes on the responses of a
watch, that of its creation first, and resumes it after failures.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Self

import trio
from google.protobuf.message import Message

from clientctl.client import Client
from clientctl.connection.link import LEASE, REQUIRE_LEADER, WATCH, Dial, Link, dial
from clientctl.errors import Compacted, KeyValueError, error_of_unary_write
from clientctl.user import SIGN_IN_S, User
from raftd.shared import errors
from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.stream import StreamEnded
from tests.full_stack.accounts import Account
from tests.full_stack.actor import RETRY_S
from tests.harness.histories.access import REFUSALS
from tests.harness.histories.records import Credentials

Take = Callable[[Any], None]
PROGRESS_AFTER_S = 0.7
"""A plain watch that hears nothing for so long asks for its progress."""
METHODS = {
    method.input_type: method
    for module in (rpc, auth_pb2, lock_pb2, election_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name not in ("RangeStream", "Leader")
}
"""By the type of their request."""


class Library(Client):
    def __init__(self, endpoints: Sequence[str], account: Account) -> None:
        self._account, self._user = account, User(account.user, account.password())
        account.sign_in_s = SIGN_IN_S
        super().__init__(endpoints, dial=self._user.dialling(dial) if account.user else dial)

    async def credentials(self, _token: str = "current") -> Credentials:
        """The library keeps its token to itself, and takes one password for life: replace that."""
        self._user._request.password = self._account.password()
        return Credentials(self._account.user)

    async def call(self, request: Message, timeout: float, _credentials: Credentials) -> Message:
        try:
            return await self._dispatch(request, timeout)
        except KeyValueError as error:
            self._account.was_rejected |= errors.AUTH_FAILED.text in error.text
            raise

    async def _dispatch(self, request: Message, timeout: float) -> Message:
        match request:
            case rpc.PutRequest():
                return await self.execute_put(request, timeout=timeout)
            case rpc.RangeRequest():
                return await self.execute_range(request, timeout=timeout)
            case rpc.DeleteRangeRequest():
                return await self.execute_delete(request, timeout=timeout)
            case rpc.TxnRequest():
                return await self.execute_txn(request, timeout=timeout)
            case rpc.CompactionRequest():
                return await self.compact(request.revision, timeout=timeout)
            case rpc.LeaseGrantRequest():
                return await self.lease_grant(request.TTL, lease_id=request.ID, timeout=timeout)
            case rpc.LeaseRevokeRequest():
                return await self.lease_revoke(request.ID, timeout=timeout)
            case rpc.LeaseKeepAliveRequest():
                return await self.lease_keep_alive(request.ID, timeout=timeout)
        return await self.call_once(METHODS[request.DESCRIPTOR], request, timeout=timeout)

    async def follow(self, request: rpc.WatchCreateRequest, take: Take) -> None:
        await self.credentials()
        async with self.watch_request(request) as watch:
            take(rpc.WatchResponse(header={"revision": watch.created_revision}, created=True))
            while True:
                take(await watch.receive())

    async def observe(self, name: bytes, take: Take) -> None:
        await self.credentials()
        with self.election(name).observe() as leaders:
            async for leader in leaders:
                take(leader)


class Plain:
    """Sends a call once, and turns to the next server after a failure. It hides nothing of a watch, and keeps
    its token until a server rejects it."""

    def __init__(self, links: Sequence[Link], account: Account) -> None:
        self._links = deque(links)
        self._account = account
        self._tokens = {"missing": Credentials()}
        self._signing_in = trio.Lock()

    @classmethod
    @asynccontextmanager
    async def to(cls, connect: Dial, endpoints: Sequence[str], account: Account) -> AsyncIterator[Self]:
        async with AsyncExitStack() as stack:
            yield cls([await stack.enter_async_context(connect(endpoint)) for endpoint in endpoints], account)

    async def credentials(self, token: str = "current") -> Credentials:
        """Return the "current", "first" or "missing" token."""
        if self._account.user and token not in self._tokens:
            async with self._signing_in:
                if "current" not in self._tokens:
                    self._tokens["current"] = await self._sign_in()
                    self._tokens.setdefault("first", self._tokens["current"])
        return self._tokens.get(token, Credentials())

    async def _sign_in(self) -> Credentials:
        account = self._account
        request = auth_pb2.AuthenticateRequest(name=account.user, password=account.password())
        try:
            response = await self.call(request, account.sign_in_s, Credentials())
        except KeyValueError as error:
            account.was_rejected = error.text == errors.AUTH_FAILED.text
            if error.text != errors.AUTH_NOT_ENABLED.text:
                raise
            return Credentials()
        return Credentials(account.user, request.password, response.token, account.story.now)

    async def call(self, request: Message, timeout: float, credentials: Credentials) -> Message:
        with self._attempt(credentials) as (link, metadata):
            if not isinstance(request, rpc.LeaseKeepAliveRequest):
                return await link.unary(
                    METHODS[request.DESCRIPTOR], request, timeout=timeout, metadata=metadata
                )
            with trio.move_on_after(timeout):
                async with link.stream(LEASE["LeaseKeepAlive"], metadata=metadata | REQUIRE_LEADER) as stream:
                    await stream.send(request)
                    return (await stream.receive_all())[0]
            raise errors.TIMEOUT.status()

    async def download(self, request: Message) -> list[Message]:
        """Return all responses of a stream."""
        responses = []
        with self._attempt(await self.credentials()) as (link, metadata), suppress(StreamEnded):
            async with link.stream(METHODS[request.DESCRIPTOR], request, metadata=metadata) as stream:
                while True:
                    responses += await stream.receive_all()
        return responses

    async def follow(self, request: rpc.WatchCreateRequest, take: Take) -> None:
        await self._keep_open(partial(_follow_at, request, take))

    async def observe(self, name: bytes, take: Take) -> None:
        await self._keep_open(partial(_observe_at, election_pb2.LeaderRequest(name=name), take))

    async def _keep_open(self, stream_at: Callable[[Link, dict[str, str]], Any]) -> None:
        """Reopen a stream after each failure, unless it is compacted or forbidden."""
        while True:
            try:
                with self._attempt(await self.credentials()) as (link, metadata):
                    await stream_at(link, metadata | REQUIRE_LEADER)
            except KeyValueError as error:
                if isinstance(error, Compacted) or error.code == errors.PERMISSION_DENIED:
                    raise
                if error.text == errors.AUTH_FAILED.text and not self._account.surely_may(
                    [], self._account.story.now
                ):
                    raise
            await trio.sleep(RETRY_S)

    @contextmanager
    def _attempt(self, credentials: Credentials) -> Iterator[tuple[Link, dict[str, str]]]:
        """Yield a link and metadata. After a failure, leave that server or drop that token."""
        link = self._links[0]
        try:
            try:
                yield link, {"token": credentials.token} if credentials.token else {}
            except StreamEnded:
                raise errors.Status(errors.UNAVAILABLE, "the stream has ended") from None
        except errors.Status as status:
            if status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and link is self._links[0]:
                self._links.rotate(-1)
            wants_token = (status.code, status.text) in (errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY)
            if wants_token and self._tokens.get("current") is credentials:
                del self._tokens["current"]
            raise error_of_unary_write(status) from None


async def _follow_at(
    request: rpc.WatchCreateRequest, take: Take, link: Link, metadata: dict[str, str]
) -> None:
    """Watch at one server, and keep the start of `request` at the next revision to be seen."""
    async with link.stream(WATCH["Watch"], metadata=metadata) as stream:
        await stream.send(rpc.WatchRequest(create_request=request))
        while True:
            responses = []
            with trio.move_on_after(PROGRESS_AFTER_S):
                responses = await stream.receive_all()
            if not responses and request.start_revision:
                await stream.send(rpc.WatchRequest(progress_request={}))
            for response in responses:
                if response.compact_revision:
                    raise Compacted(response.compact_revision)
                if response.canceled:
                    reason = response.cancel_reason
                    refusals = (it for it in REFUSALS if it.text in reason)
                    raise errors.Status(*next(refusals, (errors.UNAVAILABLE, reason)))
                take(response)
                if not (response.created and request.start_revision):
                    seen = (
                        response.events[-1].kv.mod_revision if response.events else response.header.revision
                    )
                    request.start_revision = max(request.start_revision, seen + 1)


async def _observe_at(request: Message, take: Take, link: Link, metadata: dict[str, str]) -> None:
    async with link.stream(METHODS[request.DESCRIPTOR], request, metadata=metadata) as stream:
        while True:
            for response in await stream.receive_all():
                take(response.kv)
