"""Password authentication: logs in, and attaches the user's token to the metadata of each call."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Protocol, cast

import trio
from google.protobuf.descriptor import MethodDescriptor

from clientctl.connection.link import Dial, Link, WrappedLink
from clientctl.errors import InvalidRequest, KeyValueError, NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS
from raftd.shared.pb.auth_pb2 import DESCRIPTOR, AuthenticateRequest
from raftd.shared.transport.client.channel import Channel
from raftd.shared.transport.stream import MessageStream, StreamEnded

__all__ = ["SignInFailed"]

AUTH: Final[Mapping[str, MethodDescriptor]] = DESCRIPTOR.services_by_name["Auth"].methods_by_name

SIGN_IN_S: Final = 30.0
"""Timeout for logging in. Servers check passwords one at a time, so a burst of clients has to queue."""


_TOKEN_ATTEMPTS: Final = 3
"""Attempts per call: with an expired token, with the placeholder, and without a token."""
_PLACEHOLDER: Final = {"token": "none"}
"""Sent while authentication is disabled. Once it is enabled, servers reject this token, and the client signs
in. Without any token they would treat the call as anonymous, or as coming from the certificate's user."""


class SignInFailed(InvalidRequest):
    """The user name or the password is wrong."""


class _Caller(Protocol):
    async def call_auth(self, method: str, /, **fields: object) -> Any: ...


class User:
    """Holds a user's token. Logs in before the first call, and again when the server rejects the token."""

    def __init__(self, name: str, password: str) -> None:
        self._request = AuthenticateRequest(name=name, password=password)
        self._token: Mapping[str, str] | None = None
        self._sign_in_lock = trio.Lock()
        self.placeholder: Mapping[str, str] = _PLACEHOLDER
        """The metadata to send while authentication is disabled."""
        self._is_placeholder_refused = False
        self.has_reached_server = False
        """True once a login has had a connection. Without a quorum it may then wait for a long time."""

    def dialling(self, dial: Dial, *, has_other_endpoints: bool = False) -> Dial:
        """Wrap `dial` so that calls on its connections are authenticated as this user. With
        `has_other_endpoints`, a login does not wait for a member that is behind."""

        @asynccontextmanager
        async def dial_as_user(address: str) -> AsyncIterator[Link]:
            async with dial(address) as link:
                yield _UserLink(link, self, {HAS_OTHER_ENDPOINTS: "true"} if has_other_endpoints else None)

        return dial_as_user

    async def sign_in(self, client: _Caller) -> None:
        """Get a token. Raises `SignInFailed`, or `NotDone` if no server answers."""
        try:
            await self.metadata(
                lambda login: client.call_auth("Authenticate", name=login.name, password=login.password)
            )
        except InvalidRequest as error:
            raise SignInFailed.from_status(error.as_status()) from None
        except KeyValueError as error:
            raise NotDone.from_status(error.as_status()) from None

    async def metadata(
        self, authenticate: Callable[[AuthenticateRequest], Awaitable[Any]]
    ) -> Mapping[str, str]:
        """Return metadata that carries the token, calling `authenticate` first if there is no token yet.

        The metadata is empty if authentication is disabled.
        """
        async with self._sign_in_lock:
            if self._token is None:
                try:
                    self._token = {"token": (await authenticate(self._request)).token}
                    self._is_placeholder_refused = False
                except (Status, KeyValueError) as error:
                    if error.text != errors.AUTH_NOT_ENABLED.text:
                        raise
                    # etcd 3.4 rejects unknown tokens even while authentication is disabled.
                    self._token = {}
                    self.placeholder = {} if self._is_placeholder_refused else _PLACEHOLDER
            return self._token

    def refused(self, token: Mapping[str, str]) -> None:
        """Discard metadata that the server has rejected."""
        if not token and self._token is token:  # the placeholder was sent in place of this empty token
            self._is_placeholder_refused = True
        self.forget(token)

    def forget(self, token: Mapping[str, str]) -> None:
        """Discard `token` if it is still the current one, so that the next call logs in again."""
        if self._token is token:
            self._token = None


def _needs_token(status: Status) -> bool:
    """True if the call needs a new token: the old one is invalid, or authentication has been enabled."""
    return status.code == errors.UNAUTHENTICATED or errors.needs_login(status)


def _as_retryable(status: Status) -> Status:
    """Map a token error to UNAVAILABLE, so that callers reopen the stream instead of giving up."""
    return Status(errors.UNAVAILABLE, status.text, reason=status.reason) if _needs_token(status) else status


class _UserStream:
    """Wraps a stream, and calls `on_ended` with the status when the server ends it."""

    def __init__(self, stream: MessageStream, on_ended: Callable[[Status | None], None]) -> None:
        self._stream = stream
        self._on_ended = on_ended

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def receive_all(self) -> list[Any]:
        """See `MessageStream.receive_all`."""
        return await self._report_end(self._stream.receive_all())

    async def pass_all(self, take: Callable[[list[Any]], Any]) -> Any:
        """See `MessageStream.pass_all`."""
        return await self._report_end(self._stream.pass_all(take))

    async def _report_end[Received](self, receiving: Awaitable[Received]) -> Received:
        try:
            return await receiving
        except StreamEnded:
            self._on_ended(None)
            raise
        except Status as status:
            self._on_ended(status)
            raise _as_retryable(status) from status


class _UserLink(WrappedLink):
    """A connection that authenticates each call as a user."""

    def __init__(self, link: Link, user: User, sign_in_metadata: Mapping[str, str] | None) -> None:
        self._sign_in_metadata = sign_in_metadata
        super().__init__(link)
        self._user = user

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Like `Link.unary`, but retries with a new token if the token is rejected."""
        if isinstance(request, AuthenticateRequest):
            return await self.wrapped.unary(
                method, request, timeout=timeout, metadata=self._metadata_for_sign_in(metadata)
            )
        for _ in range(_TOKEN_ATTEMPTS - 1):
            token = await self._get_token(metadata)
            try:
                return await self._unary_with_token(method, request, timeout, metadata, token)
            except Status as status:
                if not _needs_token(status):
                    raise
                self._discard(token, status)
            if await self._get_token(metadata):
                break
        return await self._unary_with_token(
            method, request, timeout, metadata, await self._get_token(metadata)
        )

    async def _unary_with_token(
        self,
        method: MethodDescriptor,
        request: Any,
        timeout: float | None,
        metadata: Mapping[str, str] | None,
        token: Mapping[str, str],
    ) -> Any:
        merged = {**(metadata or {}), **(token or self._user.placeholder)}
        return await self.wrapped.unary(method, request, timeout=timeout, metadata=merged)

    @asynccontextmanager
    async def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AsyncIterator[MessageStream]:
        """Like `Link.stream`. If the token is rejected, the next stream logs in again."""
        token = await self._get_token(metadata)

        def on_ended(status: Status | None) -> None:
            if status is not None and _needs_token(status):
                self._discard(token, status)
            elif not token:  # authentication may have been enabled meanwhile
                self._user.forget(token)

        merged = {**(metadata or {}), **(token or self._user.placeholder)}
        try:
            async with self.wrapped.stream(method, request, metadata=merged) as stream:
                yield cast("MessageStream", _UserStream(stream, on_ended))
        except Status as status:
            on_ended(status)
            raise _as_retryable(status) from status

    def _discard(self, token: Mapping[str, str], refusal: Status) -> None:
        if refusal.known_outcome is None:
            self._user.refused(token)
        else:
            # Only raftd reports an outcome, and it accepts the placeholder while authentication is disabled.
            # So keep sending the placeholder, even if a lagging node says next that authentication is
            # disabled. Otherwise later streams would stay anonymous.
            self._user.forget(token)

    def _metadata_for_sign_in(self, metadata: Mapping[str, str] | None) -> Mapping[str, str] | None:
        """Return the metadata for the login that precedes a call with this `metadata`."""
        is_last_resort = metadata is not None and metadata.get(HAS_OTHER_ENDPOINTS) == "false"
        return None if is_last_resort else self._sign_in_metadata

    async def _get_token(self, metadata: Mapping[str, str] | None) -> Mapping[str, str]:
        return await self._user.metadata(partial(self._authenticate, metadata))

    async def _authenticate(self, metadata: Mapping[str, str] | None, request: AuthenticateRequest) -> Any:
        if isinstance(self.wrapped, Channel):
            await self.wrapped.connect()
            self._user.has_reached_server = True
        return await self.wrapped.unary(
            AUTH["Authenticate"], request, timeout=SIGN_IN_S, metadata=self._metadata_for_sign_in(metadata)
        )
