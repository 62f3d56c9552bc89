"""A client that tries each call on a blocking connection, and hands over to the full client if that fails."""

import types
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from typing import Any, cast

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
lazy import trio

from clientctl.arguments.durations import Duration
from clientctl.arguments.endpoints import AdvertisedUrl
from clientctl.cli.fast_start.connection import BlockingConnection, CallFailed
from clientctl.cli.passwords import password_of
from clientctl.cli.settings import Settings
from clientctl.connection import link as links
from clientctl.connection.cluster_calls import ClusterCalls
from clientctl.connection.store_calls import StoreCalls
from clientctl.errors import NotDone, OutcomeUnknown, error_of_unary_write, not_done
from raftd.shared import errors
from raftd.shared.http2.grpc import timeout_header
from raftd.shared.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    RangeRequest,
    TxnRequest,
)
from raftd.shared.pb.table_pb2 import TableUpdate, WatchTableRequest
from raftd.shared.session.kinds import Kind
lazy from clientctl.cli.fast_start.session import OneWrite
lazy from clientctl.client import Client
lazy from raftd.shared.pb.auth_pb2 import DESCRIPTOR, AuthenticateRequest
lazy from raftd.shared.transport.client.connection import status_of_trailers

_FINISHED = sentinel("_FINISHED")


class _TransientError(Exception):
    """The full client must make this call."""


class FastStartClient(ClusterCalls, StoreCalls):
    """The client of a command that `with_fast_start` runs. Such a command must await nothing but this
    client's methods, because there is no event loop until one of them hands over. Until then, all calls have
    the settings' timeout."""

    def __init__(self, settings: Settings) -> None:
        self.endpoints = settings.endpoints
        self.full: Client | None = None
        self.session_in_doubt: tuple[int, int] | None = None
        """If a write was sent and its result is unknown: its session and lineage, in which the full client
        must resend it."""
        self.is_first_endpoint_stalled = False
        self._settings = settings
        self._connections: dict[tuple[str, ...], BlockingConnection] = {}
        self._token = ""

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def hand_over(self) -> Client:
        """Return the full client, which makes all calls from now on."""
        if self.full is None:
            await _suspend()
        assert self.full is not None
        return self.full

    async def for_each[Item](self, read: Callable[[Item], Awaitable[None]], items: Sequence[Item]) -> None:
        """Call `read` with each item. The calls run one after another until the full client takes over, and
        concurrently from then on. The call that causes the handover is restarted, so `read` must be safe to
        repeat."""
        remaining = list(items)
        while remaining and self.full is None:
            # Run the coroutine by hand. It yields only if it has asked for the handover.
            steps = read(remaining[0]).__await__()
            if next(steps, _FINISHED) is not _FINISHED:
                steps.close()
                await self.hand_over()
            else:
                del remaining[0]
        if remaining:
            async with trio.open_nursery() as nursery:
                for item in remaining:
                    nursery.start_soon(read, item)

    async def leader_table(self, endpoint: str, *, timeout: Duration | None = None) -> TableUpdate | None:
        return await self._try_or_hand_over(
            lambda: self._read_leader_table((endpoint,)),
            lambda full: full.leader_table(endpoint, timeout=timeout),
        )

    async def lease_keep_alive(self, lease_id: int) -> LeaseKeepAliveResponse:
        method = links.LEASE["LeaseKeepAlive"]
        request = LeaseKeepAliveRequest(ID=lease_id)
        return await self._try_or_hand_over(
            lambda: self._call_repeatable(self.endpoints, method, request),
            lambda full: full.lease_keep_alive(lease_id),
        )

    async def call_once(
        self,
        method: MethodDescriptor,
        request: Message,
        *,
        endpoint: str | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        def attempt() -> Any:
            endpoints = self.endpoints if endpoint is None else (endpoint,)
            # Once the call is sent, it cannot move to another server. So first check that this server knows a
            # leader.
            with suppress(NotDone):
                if (table := self._read_leader_table(endpoints)) is None or table.leader:
                    return self._call_without_retry(endpoints, method, request)
            raise _TransientError

        return await self._try_or_hand_over(
            attempt, lambda full: full.call_once(method, request, endpoint=endpoint, timeout=timeout)
        )

    async def _alarm(self, request: AlarmRequest, timeout: Duration | None) -> AlarmResponse:
        if request.action != AlarmRequest.GET:  # not repeatable: a second reply would omit cleared alarms
            await self.hand_over()
        return await super()._alarm(request, timeout)

    async def _call(
        self, endpoint: str, method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        return await self._try_or_hand_over(
            lambda: self._call_repeatable(
                (endpoint,), method, request, errors.PERMISSION_DENIED, errors.UNIMPLEMENTED
            ),
            lambda full: full._call(endpoint, method, request, timeout),
        )

    async def _call_any(
        self, endpoints: Sequence[str], method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        return await self._try_or_hand_over(
            lambda: self._call_repeatable(endpoints, method, request),
            lambda full: full._call_any(endpoints, method, request, timeout),
        )

    async def _live_endpoints(self) -> Sequence[str]:
        if len(self.endpoints) == 1:
            return self.endpoints
        full = await self.hand_over()
        return await full._live_endpoints()

    async def _write[Reply: Message](
        self, kind: Kind, request: Message, reply: Reply, timeout: Duration | None
    ) -> Reply:
        def attempt() -> Reply:
            if (write := OneWrite(kind, request)).is_repeatable:
                try:
                    reply.ParseFromString(write.execute(self._connection(self.endpoints)))
                    return reply
                except OSError, _TransientError:
                    self.session_in_doubt = write.session_in_doubt
            raise _TransientError

        return await self._try_or_hand_over(attempt, lambda full: full._write(kind, request, reply, timeout))

    async def _read[Reply: Message](
        self,
        request: RangeRequest | TxnRequest,
        reply: Reply,
        timeout: Duration | None,
        min_revision: int = 0,
    ) -> Reply:
        def attempt() -> Reply:
            answer = self._call_repeatable(self.endpoints, links.method_of(request), request)
            if answer.header.revision < min_revision:
                raise _TransientError
            return cast(Reply, answer)

        return await self._try_or_hand_over(
            attempt, lambda full: full._read(request, reply, timeout, min_revision)
        )

    async def _ask[Reply: Message](self, request: Message, reply: Reply, timeout: Duration | None) -> Reply:
        return await self._try_or_hand_over(
            lambda: self._call_repeatable(self.endpoints, links.method_of(request), request),
            lambda full: full._ask(request, reply, timeout),
        )

    async def _try_or_hand_over[Value](
        self, attempt: Callable[[], Value], otherwise: Callable[[Client], Awaitable[Value]]
    ) -> Value:
        with suppress(_TransientError):
            return attempt()
        return await otherwise(await self.hand_over())

    def _read_leader_table(self, endpoints: Sequence[str]) -> TableUpdate | None:
        with suppress(NotDone):
            method = links.LEADER_TABLE["Watch"]
            return cast(
                TableUpdate,
                self._call_repeatable(endpoints, method, WatchTableRequest(), errors.UNIMPLEMENTED),
            )
        return None

    def _call_repeatable(
        self, endpoints: Sequence[str], method: MethodDescriptor, request: Message, *final_codes: int
    ) -> Any:
        """Make a call that is safe to repeat. Raises `NotDone` if it fails with one of the `final_codes`, and
        `_TransientError` for any other failure."""
        try:
            return self._connection(endpoints).call(method, request, _metadata(endpoints, request))
        except OSError as error:
            if isinstance(error, CallFailed) and error.ended.code in final_codes:
                raise not_done(error.ended.code, error.ended.text) from None
            raise _TransientError from None

    def _call_without_retry(
        self, endpoints: Sequence[str], method: MethodDescriptor, request: Message
    ) -> Any:
        """Make a call that is not safe to repeat. Raises `NotDone` or `OutcomeUnknown`."""
        timeout_s = self._settings.timeout
        metadata = {**_metadata(endpoints, request), "grpc-timeout": timeout_header(timeout_s)[1].decode()}
        try:
            return self._connection(endpoints).call(method, request, metadata, timeout_s)
        except CallFailed as failed:
            raise error_of_unary_write(status_of_trailers(*failed.ended[1:])) from None
        except TimeoutError:
            raise OutcomeUnknown(errors.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        except OSError:
            raise OutcomeUnknown(errors.UNAVAILABLE, "the connection was lost") from None

    def _connection(self, endpoints: Sequence[str]) -> BlockingConnection:
        """Return a connection, as the settings' user. Raises `_TransientError`."""
        # Only the full client checks where an advertised URL leads.
        if self.full is not None or any(isinstance(endpoint, AdvertisedUrl) for endpoint in endpoints):
            raise _TransientError
        if (key := tuple(endpoints)) not in self._connections:
            password = password_of(self._settings)
            try:
                self._connections[key] = connection = BlockingConnection(self._settings, endpoints)
                if password:
                    self._token = self._token or self._sign_in(connection, password)
                    connection.metadata["token"] = self._token
            except (OSError, ValueError) as error:
                self.is_first_endpoint_stalled = (
                    isinstance(error, TimeoutError) and key[0] == self.endpoints[0]
                )
                raise _TransientError from None
        return self._connections[key]

    def _sign_in(self, connection: BlockingConnection, password: str) -> str:
        method = DESCRIPTOR.services_by_name["Auth"].methods_by_name["Authenticate"]
        request = AuthenticateRequest(name=self._settings.user_name, password=password)
        return str(connection.call(method, request, {}).token)


def _metadata(endpoints: Sequence[str], request: Message) -> dict[str, str]:
    is_renewal = isinstance(request, LeaseKeepAliveRequest)
    return links.REQUIRE_LEADER if is_renewal or (len(endpoints) > 1 and links.needs_leader(request)) else {}


@types.coroutine
def _suspend() -> Generator[None]:
    """Yield to the driver in `with_fast_start`, which then starts the full client."""
    yield
