"""Keeps signed-in users apart: each has a proxy of their own within this one, with its own connections.

A node sees a user's token on every stream of that user's proxy, and checks each request for itself. So
nothing is shared across rights, and this program decides nothing. While authentication is off, everybody
shares one proxy.
"""

import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, NamedTuple

import trio
from google.protobuf.descriptor import MethodDescriptor

from proxyd import config
from proxyd.cluster.dial import Channel, Dial
from proxyd.proxy import Proxy
from raftd.shared import auth_pb2, errors
from raftd.shared.errors import Status
from raftd.shared.front.watch_rules import METHOD as WATCH_METHOD
from raftd.shared.front.watch_rules import refuse_watches
from raftd.shared.process.kept_running import kept_running
from raftd.shared.token_names import TOKEN_METADATA, named_in, token_in
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service, Start
from raftd.shared.transport.stream import MessageStream
from raftd.shared.transport.tls.identity import Identity, forwarded

_USER_GET: Final = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name["UserGet"]
_FOR_EVERYBODY: Final = frozenset({"raftd.table.LeaderTable", "grpc.health.v1.Health"})
"""Services that tell no keys."""

CHANGED_TEXT: Final = "proxyd: users or roles have changed: make the call again"

_Caller = str | Identity | None
"""Told by a token or its user's name, or by the identity in a certificate."""


class _UserChannel:
    """A connection to a node whose calls are a user's."""

    def __init__(self, channel: Channel, metadata: Callable[[], Mapping[str, str]]) -> None:
        self._channel = channel
        self._metadata = metadata

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
        keeps_parts: bool = False,
    ) -> Any:
        """As `Channel.unary`."""
        together = {**(metadata or {}), **self._metadata()}
        return await self._channel.unary(
            method, request, timeout=timeout, metadata=together, raw=raw, keeps_parts=keeps_parts
        )

    def stream(
        self,
        method: MethodDescriptor,
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AbstractAsyncContextManager[MessageStream]:
        """As `Channel.stream`."""
        together = {**(metadata or {}), **self._metadata()}
        return self._channel.stream(method, request, timeout=timeout, metadata=together)


class _Handlers(NamedTuple):
    handlers: Mapping[str, Handler]
    starts: Mapping[str, Start]

    @classmethod
    def of(cls, proxy: Proxy) -> "_Handlers":
        """Return the handlers of a proxy by the paths of their methods."""
        handlers, starts = {}, {}
        for service in proxy.services():
            for name, (method, handler) in service.methods.items():
                if handler is not None:
                    handlers[method.path] = handler
                if name in service.starts:
                    starts[method.path] = service.starts[name]
        return cls(handlers, starts)


class _User:
    """`metadata` shows nodes who calls."""

    def __init__(self, metadata: Mapping[str, str]) -> None:
        self.metadata = metadata
        self.scope = trio.CancelScope()
        self.calls = 0
        self.used_at = trio.current_time()
        self.proxy: Proxy
        self.handlers: _Handlers


class Users:
    """`make` returns a proxy that connects as it is told. `run` has to run while calls are served."""

    def __init__(self, everybody: Proxy, dial: Dial, make: Callable[[Dial], Proxy]) -> None:
        self._everybody = everybody
        self._dial = dial
        self._make = make
        self._users: dict[_Caller, _User] = {}
        self._accepted: dict[_Caller, float] = {}
        """The tokens and identities that a node has accepted, and when."""
        self._streams: dict[Call, str | None] = {}
        """Clients' streams, each with its token; None if it began while authentication was off."""
        self._known_policy = 0
        """The `LeaderTable.policy` by which it did."""
        self._arrived = trio.Event()
        self._new: list[_User] = []

    def services(self) -> list[Service]:
        """Return the services of all proxies together."""
        return [self._divided(service) for service in self._everybody.services()]

    async def run(self) -> None:
        """Run the users' proxies until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_policy)
            while True:
                while self._new:
                    nursery.start_soon(self._run, self._new.pop())
                self._arrived = trio.Event()
                with trio.move_on_after(config.USER_IDLE_S):
                    await self._arrived.wait()
                self._end_idle()

    async def _run(self, user: _User) -> None:
        with user.scope:
            await kept_running(user.proxy.run)

    def _end_idle(self) -> None:
        idle_since = trio.current_time() - config.USER_IDLE_S
        for key, user in list(self._users.items()):
            if not user.calls and user.used_at <= idle_since:
                del self._users[key]
                user.scope.cancel()

    def _divided(self, service: Service) -> Service:
        if service.name in _FOR_EVERYBODY:
            return service
        for name, (method, handler) in service.methods.items():
            if handler is None or method.path == "/etcdserverpb.Auth/Authenticate":
                continue
            service.methods[name] = method, self._handler(method.path, handler, is_stream=method.is_stream)
            if (start := service.starts.get(name)) is not None:
                service.starts[name] = self._start(method.path, start, is_stream=method.is_stream)
        return service

    def _handler(self, path: str, for_everybody: Handler, *, is_stream: bool) -> Handler:
        async def answer(*arguments: Any) -> Any:
            call: Call = arguments[-1]
            if is_stream:
                self._streams[call] = token_in(call.metadata) if self._everybody.table.policy else None
            try:
                if not self._everybody.table.policy:
                    return await for_everybody(*arguments)
                try:
                    user = await self._user_of(call)
                except Status as refused:
                    if path != WATCH_METHOD:
                        raise
                    return await refuse_watches(call, refused)
                return await self._answer(user, path, *arguments)
            finally:
                self._streams.pop(call, None)

        return answer

    async def _answer(self, user: _User, path: str, *arguments: Any) -> Any:
        user.calls += 1
        try:
            return await user.handlers.handlers[path](*arguments)
        finally:
            user.calls -= 1
            user.used_at = trio.current_time()

    def _start(self, path: str, for_everybody: Start, *, is_stream: bool) -> Start:
        def start(request: Any, call: Call) -> bool:
            if not self._everybody.table.policy:
                return for_everybody(request, call)
            user = None if is_stream else self._present_user(call)
            if user is None:
                return False
            user.used_at = trio.current_time()
            return user.handlers.starts[path](request, call)

        return start

    def _present_user(self, call: Call) -> _User | None:
        """Return the caller, if a node has accepted them lately."""
        token = token_in(call.metadata)
        if not self._is_good(token or call.identity):
            return None
        return self._users.get(named_in(token) if token else call.identity)

    async def _user_of(self, call: Call) -> _User:
        """Return the caller. Raises Status for one who is no user."""
        token, identity = token_in(call.metadata), call.identity
        shown: _Caller
        key: _Caller
        metadata: Mapping[str, str]
        if token:
            name = named_in(token)
            if name is None:
                raise Status(*errors.INVALID_AUTH_TOKEN, outcome=errors.NOT_DONE_OUTCOME)
            shown, key, metadata = token, name, {TOKEN_METADATA: token}
        elif identity is not None and identity.user:
            # A certificate may name somebody who is no user.
            name, metadata = identity.user, forwarded(identity) or {}
            shown = key = identity
        else:
            raise Status(*errors.USER_EMPTY, outcome=errors.NOT_DONE_OUTCOME)
        while not self._is_good(shown):
            await self._check(shown, name, metadata)
        return self._user(key, metadata)

    def _is_good(self, shown: _Caller) -> bool:
        """True if a node has accepted it lately."""
        return trio.current_time() - self._accepted.get(shown, -math.inf) <= config.TOKEN_CHECKED_S

    async def _check(self, shown: _Caller, name: str, metadata: Mapping[str, str]) -> None:
        """Ask a node if it accepts calls with this metadata, by this user. Raises Status."""
        policy = self._known_policy
        request = auth_pb2.AuthUserGetRequest(name=name).SerializeToString()
        deadline = trio.current_time() + config.TOKEN_CHECK_TIMEOUT_S
        try:
            await self._everybody.nodes.ask_as(_USER_GET, request, metadata, deadline)
        except Status as refused:
            if (refused.code, refused.text) == errors.USER_NOT_FOUND:  # deleted just now
                raise Status(*errors.INVALID_AUTH_TOKEN, outcome=errors.NOT_DONE_OUTCOME) from None
            raise
        if policy != self._known_policy:
            return  # the answer may be older than the change
        if len(self._accepted) >= config.TOKENS_REMEMBERED:
            self._accepted.clear()
        self._accepted[shown] = trio.current_time()

    def _user(self, key: _Caller, metadata: Mapping[str, str]) -> _User:
        user = self._users.get(key)
        if user is not None:
            user.metadata = metadata  # the newest token lasts longest
            return user
        if len(self._users) >= config.USERS_AT_ONCE:
            raise Status(*errors.TOO_MANY_REQUESTS, outcome=errors.NOT_DONE_OUTCOME)
        made = self._users[key] = _User(metadata)

        @asynccontextmanager
        async def dial(address: str) -> AsyncIterator[Channel]:
            async with self._dial(address) as channel:
                yield _UserChannel(channel, lambda: made.metadata)

        made.proxy = self._make(dial)
        made.handlers = _Handlers.of(made.proxy)
        self._new.append(made)
        self._arrived.set()
        return made

    async def _follow_policy(self) -> None:
        """End streams whose tokens are not good any more after a change of users and roles."""
        table = self._everybody.table
        while True:
            await table.wait_change()
            if table.policy == self._known_policy:
                continue
            self._known_policy = table.policy
            self._accepted.clear()
            for token in set(self._streams.values()):
                if await self._has_ended(token):
                    for call, its_token in list(self._streams.items()):
                        if its_token == token:
                            # Clients begin the call again, and are told then if they have to sign in.
                            call.fail(Status(errors.UNAVAILABLE, CHANGED_TEXT))

    async def _has_ended(self, token: str | None) -> bool:
        """True if streams with this token must not go on."""
        if token is None:
            return bool(self._known_policy)
        if not token or not self._known_policy:
            return False  # a certificate names the user, or all are let in
        try:
            await self._check(token, named_in(token) or "", {TOKEN_METADATA: token})
        except Status as refused:
            return refused.code == errors.UNAUTHENTICATED
        return False
