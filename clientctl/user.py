"""A user who signs in by a password, and whose token stands in the metadata of each call."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import trio
from google.protobuf.descriptor import MethodDescriptor

from clientctl.connection.link import Dial, Link
from clientctl.errors import InvalidRequest, KeyValueError, NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.auth_pb2 import DESCRIPTOR, AuthenticateRequest
from raftd.shared.transport.stream import MessageStream, StreamEnded

if TYPE_CHECKING:
    from clientctl.client import Client

AUTH: Final[Mapping[str, MethodDescriptor]] = DESCRIPTOR.services_by_name["Auth"].methods_by_name

SIGN_IN_S: Final = 30.0
"""Servers check passwords one after the other, so many clients that sign in together have to wait."""

_Received = TypeVar("_Received")

_NOT_ENABLED: Final = "authentication is not enabled"
_TOKENS_TRIED: Final = 3
"""By one call: an outdated token, the placeholder, and none."""
_PLACEHOLDER: Final = {"token": "none"}
"""Sent while authentication is off. Once it is on, servers refuse this, and the user signs in. Without any
token they would take the call for nobody's, or for that of the user in the certificate."""


class SignInFailed(InvalidRequest):
    """The server does not know the user, or not this password."""


class User:
    """Signs in before the first call, and again when the server has forgotten the token."""

    def __init__(self, name: str, password: str) -> None:
        self._request = AuthenticateRequest(name=name, password=password)
        self._token: Mapping[str, str] | None = None
        self._signing_in = trio.Lock()
        self.placeholder: Mapping[str, str] = _PLACEHOLDER
        """The metadata of calls while the server wants no token."""
        self._is_placeholder_refused = False

    def dialling(self, dial: Dial) -> Dial:
        """Return a function that dials as `dial` does, for connections whose calls are this user's."""

        @asynccontextmanager
        async def dial_as_user(address: str) -> AsyncIterator[Link]:
            async with dial(address) as link:
                yield _UserLink(link, self)

        return dial_as_user

    async def sign_in(self, client: "Client") -> None:
        """Get a token. Raises `SignInFailed`, or `NotDone` if no server answers."""
        try:
            await self.metadata(lambda request: client.call_once(AUTH["Authenticate"], request))
        except InvalidRequest as error:
            raise SignInFailed(error.code, explained(error)) from None
        except KeyValueError as error:
            raise NotDone(error.code, error.text) from None

    async def metadata(
        self, authenticate: Callable[[AuthenticateRequest], Awaitable[Any]]
    ) -> Mapping[str, str]:
        """Return the metadata with the token, which `authenticate` asks for if there is none.

        It is empty if the server wants no token.
        """
        async with self._signing_in:
            if self._token is None:
                try:
                    self._token = {"token": (await authenticate(self._request)).token}
                    self._is_placeholder_refused = False
                except (Status, KeyValueError) as error:
                    if _NOT_ENABLED not in error.text:
                        raise
                    # etcd 3.4 refuses unknown tokens while authentication is off, too.
                    self._token, self.placeholder = {}, {} if self._is_placeholder_refused else _PLACEHOLDER
            return self._token

    def refused(self, token: Mapping[str, str]) -> None:
        """Forget metadata that the server has refused."""
        self._is_placeholder_refused |= not token and self._token is token
        self.forget(token)

    def forget(self, token: Mapping[str, str]) -> None:
        """Have the next call sign in again, because the server does not know this token any more."""
        if self._token is token:
            self._token = None


def _wants_token(status: Status) -> bool:
    """True if the server does not know this token any more, or wants one since authentication is enabled."""
    return status.code == errors.UNAUTHENTICATED or (status.code, status.text) in errors.SIGN_IN_NEEDED


def _again(status: Status) -> Status:
    """Return the status for whoever begins a stream again after a failure, but not after a refusal."""
    return Status(errors.UNAVAILABLE, status.text) if _wants_token(status) else status


class _UserStream:
    """A stream that tells `ended` why the server has ended it."""

    def __init__(self, stream: MessageStream, ended: Callable[[Status | None], None]) -> None:
        self._stream = stream
        self._ended = ended

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def receive_all(self) -> list[Any]:
        """As `MessageStream.receive_all`."""
        return await self._told(self._stream.receive_all())

    async def pass_all(self, take: Callable[[list[Any]], Any]) -> Any:
        """As `MessageStream.pass_all`."""
        return await self._told(self._stream.pass_all(take))

    async def _told(self, receiving: Awaitable[_Received]) -> _Received:
        try:
            return await receiving
        except StreamEnded:
            self._ended(None)
            raise
        except Status as status:
            self._ended(status)
            raise _again(status) from status


class _UserLink:
    """A connection whose calls are a user's."""

    def __init__(self, link: Link, user: User) -> None:
        self._link = link
        self._user = user

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """As `Link.unary`. A call that was refused for its token is made again, with another one."""
        if isinstance(request, AuthenticateRequest):
            return await self._link.unary(method, request, timeout=timeout)
        for _ in range(_TOKENS_TRIED - 1):
            token = await self._token()
            try:
                return await self._unary(method, request, timeout, metadata, token)
            except Status as status:
                if not _wants_token(status):
                    raise
            self._user.refused(token)
            if await self._token():
                break
        return await self._unary(method, request, timeout, metadata, await self._token())

    async def _unary(
        self,
        method: MethodDescriptor,
        request: Any,
        timeout: float | None,
        metadata: Mapping[str, str] | None,
        token: Mapping[str, str],
    ) -> Any:
        together = {**(metadata or {}), **(token or self._user.placeholder)}
        return await self._link.unary(method, request, timeout=timeout, metadata=together)

    @asynccontextmanager
    async def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AsyncIterator[MessageStream]:
        """As `Link.stream`. The next stream signs in again if this one was refused for its token."""
        token = await self._token()

        def ended(status: Status | None) -> None:
            if status is not None and _wants_token(status):
                self._user.refused(token)
            elif not token:  # authentication may have been enabled meanwhile
                self._user.forget(token)

        together = {**(metadata or {}), **(token or self._user.placeholder)}
        try:
            async with self._link.stream(method, request, metadata=together) as stream:
                yield cast("MessageStream", _UserStream(stream, ended))
        except Status as status:
            ended(status)
            raise _again(status) from status

    async def _token(self) -> Mapping[str, str]:
        return await self._user.metadata(
            lambda request: self._link.unary(AUTH["Authenticate"], request, timeout=SIGN_IN_S)
        )


def explained(error: KeyValueError) -> str:
    """Return the text of an error of the Auth service. Many servers have none."""
    if error.code == errors.UNIMPLEMENTED:
        return f"the server has no users, roles and permissions ({error.text})"
    return error.text
