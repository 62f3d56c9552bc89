"""Isolates logged-in users: each token, or user named by a certificate, gets its own proxy within this one.

Nodes see the credentials on every stream of that proxy and check each request themselves. So nothing is
shared between users with different permissions, and a change of users or roles takes effect at once. Callers
without credentials share one proxy.

When a node refuses a user's stream, that user's client streams end with UNAVAILABLE. The clients then reopen
them, get the refusal, and authenticate again.

Users thus share neither batches nor watches, and each costs about 170 kB.
"""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import trio

from proxyd import config
from proxyd.proxy import Proxy
from proxyd.routing.deadlines import timeout_error
from proxyd.routing.first_news import until_users_known
from proxyd.user_proxy import UserProxy
from raftd.serving.admission.admission import identify_again
from raftd.serving.admission.shares import has_share
from raftd.serving.frontend.leader_gate import LeaderGate
from raftd.serving.frontend.watch_rules import METHOD as WATCH_METHOD
from raftd.serving.frontend.watch_rules import refuse_watches
from raftd.serving.token_format import TOKEN_METADATA, named_in, token_in
from raftd.serving.transport.local_calls import invoke
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import ATTEMPT_S, HOUSEKEEPING_S, REQUEST_TIMEOUT_S
from raftd.shared.lineage import Lineage
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import auth_pb2
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained, start_supervised, supervise
from raftd.shared.tls.identity import Identity, forwarded
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method

_USER_GET: Final = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name["UserGet"]
_PUBLIC_SERVICES: Final = frozenset(
    {
        "raftd.table.LeaderTable",
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
    }
)
"""Services that reveal no keys."""
_AUTH_SWITCHES: Final = {"/etcdserverpb.Auth/AuthEnable": True, "/etcdserverpb.Auth/AuthDisable": False}

_Credentials = str | Identity
"""A token, or the identity in a certificate."""


class _User:
    """One user's proxy, its implementations by method path, and its open streams."""

    def __init__(self, proxy: UserProxy) -> None:
        self.proxy = proxy
        self.starts = {
            method.path: start for service in proxy.services() for method, start in service.methods.values()
        }
        self.streams: dict[Call, None] = {}
        self.used_at = current_time()

    def on_stream_ended(self, call: Call) -> None:
        del self.streams[call]
        self.used_at = current_time()

    def end_streams(self) -> None:
        for call in list(self.streams):
            call.fail(errors.USERS_CHANGED.status())

    async def wait_until_idle(self) -> None:
        while (idle_at := self.used_at + HOUSEKEEPING_S) > current_time():
            await trio.sleep_until(idle_at)
            if self._is_busy():
                self.used_at = current_time()

    def _is_busy(self) -> bool:
        """True if a stream is open, or a call waits for a leader."""
        return bool(self.streams or len(self.proxy.leader_link.pipeline) or len(self.proxy.reads))


class UserProxies:
    """Routes each call to its user's proxy, which is created on demand. `run` must be running while calls
    are served."""

    def __init__(self, proxy: Proxy) -> None:
        self._table = proxy.table
        self._proxy = proxy
        self._anonymous = _User(proxy.anonymous)
        self._users: dict[_Credentials, _User] = {}
        self._users_per_name: Counter[str] = Counter()
        """The number of `_users` by user name. A client that logs in for every call has many."""
        self._nursery: trio.Nursery | None = None
        self._is_running = trio.Event()
        self._had_users = False
        self._gate = LeaderGate(self._table, partial(timeout_error, self._table))

    def services(self) -> list[Service]:
        """Return the services, with handlers that dispatch by user."""
        services = self._proxy.services()
        return [
            service
            if service.name in _PUBLIC_SERVICES
            else service.wrapped(self._per_user).wrapped(self._gate.guarded)
            for service in services
        ]

    async def run(self) -> None:
        """Run the users' proxies until cancelled."""
        async with trio.open_nursery() as self._nursery:
            start_supervised(self._nursery, self._gate.run)
            self._had_users = self._table.has_users
            self._is_running.set()
            await supervise(self._follow_authentication)

    async def _follow_authentication(self) -> None:
        while True:
            if self._table.has_users != self._had_users:
                self._proxy.admission.clients.forget_callers()
                if self._table.has_users:
                    self._anonymous.end_streams()
                self._had_users = self._table.has_users
            await self._table.wait_change()

    async def drain(self) -> None:
        """Stop accepting requests on session streams, tell watchers where to resume, and return once
        everything is answered."""
        async with trio.open_nursery() as nursery:
            for stream in self._proxy.watch_streams():
                stream.notify_resume_points()
                nursery.start_soon(stream.wait_flushed)
            for proxy in self._proxies():
                nursery.start_soon(proxy.relay.drain)

    async def cancel_forked_watches(self, successor: TableUpdate) -> None:
        """Cancel the watches that have passed a revision which the succeeding cluster may lack, and return
        once their clients are told. Stock clients would otherwise resume them, and miss events."""
        shared_revision = Lineage.of_table(successor).shared_with(self._table.cluster_id)
        streams = self._proxy.watch_streams()
        for stream in streams:
            stream.cancel_beyond(shared_revision, successor)
        for stream in streams:
            await stream.wait_flushed()

    async def close(self) -> None:
        """Close the sessions of all proxies, within a time limit."""
        async with trio.open_nursery() as nursery:
            for proxy in self._proxies():
                nursery.start_soon(proxy.close)

    def _proxies(self) -> list[UserProxy]:
        return [self._anonymous.proxy, *self._proxy.users]

    def _per_user(self, method: Method, start: Start) -> Start:
        return start if method.path == "/etcdserverpb.Auth/Authenticate" else self._dispatch

    def _dispatch(self, request: Any, call: Call) -> None:
        if (user := self._known_user(call)) is None:
            call.spawn(partial(self._identify, call), partial(self._start, request, call))
        else:
            self._start(request, call, user)

    async def _identify(self, call: Call) -> _User:
        try:
            if not self._table.knows_users:
                await until_users_known(self._table, call.deadline)
            user = self._known_user(call) or await self._checked_user(call)
        except Status as refused:
            if call.method.path != WATCH_METHOD:
                raise
            await refuse_watches(call, refused)
        identify_again(call)
        return user

    def _start(self, request: Any, call: Call, user: _User) -> None:
        path = call.method.path
        if user is not self._anonymous:
            user.used_at = current_time()
        if call.method.is_stream:
            user.streams[call] = None
            call.at_end(partial(user.on_stream_ended, call))
        if path in _AUTH_SWITCHES:
            call.spawn(partial(self._switch_auth, user.starts[path], request, call))
        else:
            user.starts[path](request, call)

    async def _switch_auth(self, start: Start, request: bytes, call: Call) -> Serialized:
        """Enable or disable authentication. Wait until the leader table shows the change, because the table
        decides how the caller's next call is routed."""
        reply = await invoke(start, request, call)
        await self._wait_for_auth_state(has_users=_AUTH_SWITCHES[call.method.path])
        return reply

    async def _wait_for_auth_state(self, *, has_users: bool) -> bool:
        """Wait briefly until the leader table shows authentication as on or off. Return True if it does."""
        with trio.move_on_after(ATTEMPT_S):
            while self._table.has_users != has_users:
                await self._table.wait_change()
        return self._table.has_users == has_users

    def user_name(self, call: Call) -> str | None:
        """See `raftd.serving.usage.registry.Clients.user_of`."""
        user = self._known_user(call)
        if user is self._anonymous:
            return ""
        credentials = token_in(call.metadata) or call.identity
        if credentials is None or not _name_in(credentials):
            return ""
        return None if user is None else _name_in(credentials)

    def _known_user(self, call: Call) -> _User | None:
        """Return the call's user, or None if a node must first check the credentials or report whether
        authentication is enabled."""
        token = token_in(call.metadata)
        if token and named_in(token) is not None:
            return self._users.get(token)  # the table may not show yet that authentication is enabled
        if not self._table.has_users:
            has_credentials = token or (call.identity is not None and call.identity.user)
            # Without a valid endpoint every call fails, whoever makes it.
            is_settled = self._table.knows_users or self._table.no_endpoint
            return None if has_credentials and not is_settled else self._anonymous
        return None if token or call.identity is None else self._users.get(call.identity)

    async def _checked_user(self, call: Call) -> _User:
        """Have a node check a call's credentials, and return its user. Raises Status."""
        token, identity = token_in(call.metadata), call.identity
        if token:
            name = named_in(token)
            metadata = {TOKEN_METADATA: token}
            await self._check_credentials(name or "", metadata)
            if name is not None:
                return await self._get_or_create_user(token, metadata)
            # The node ignored the token, but may have restarted and not know the users yet. Nothing would end
            # an anonymous stream then, so its client would never log in.
            if call.method.is_stream and not await self._wait_for_auth_state(has_users=False):
                raise errors.USERS_CHANGED.not_done()
            return self._anonymous
        if identity is not None and identity.user:
            identity_metadata = forwarded(identity) or {}
            await self._check_credentials(identity.user, identity_metadata)
            return await self._get_or_create_user(identity, identity_metadata)
        await self._check_credentials(name="", metadata={})  # passes if authentication has just been disabled
        return self._anonymous

    async def _check_credentials(self, name: str, metadata: Mapping[str, str]) -> None:
        """Raise Status unless the nodes accept this metadata as this user's credentials."""
        request = auth_pb2.AuthUserGetRequest(name=name).SerializeToString()
        deadline = current_time() + REQUEST_TIMEOUT_S
        try:
            await self._anonymous.proxy.nodes.ask_as(_USER_GET, request, metadata, deadline)
        except Status as refused:
            if not errors.USER_NOT_FOUND.matches(refused):  # only while authentication is off
                raise refused.with_outcome(Outcome.NOT_DONE) from None

    async def _get_or_create_user(self, credentials: _Credentials, metadata: Mapping[str, str]) -> _User:
        await self._is_running.wait()
        assert self._nursery is not None
        if (user := self._users.get(credentials)) is not None:
            return user
        if not has_share(self._users_per_name[_name_in(credentials)], len(self._users), config.MAX_USERS):
            text = f"proxyd: more than {config.MAX_USERS} tokens and certificates are in use: add a proxy"
            raise Status(errors.RESOURCE_EXHAUSTED, text, Outcome.NOT_DONE)

        def on_refused(status: Status) -> None:
            if errors.needs_login(status):
                self._evict(credentials, new_user)
                new_user.end_streams()

        new_user = self._users[credentials] = _User(self._proxy.add_user(metadata, on_refused))
        self._users_per_name[_name_in(credentials)] += 1
        self._nursery.start_soon(self._run_user, credentials, new_user)
        return new_user

    async def _run_user(self, credentials: _Credentials, user: _User) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(user.proxy.run)
            await supervise(user.wait_until_idle)
            self._evict(credentials, user)
            with Contained("task", task="closing a user's sessions"):
                await user.proxy.close()
            nursery.cancel_scope.cancel()
        self._proxy.remove_user(user.proxy)

    def _evict(self, credentials: _Credentials, user: _User) -> None:
        """Evict a user, so that the next call with these credentials is checked again."""
        if self._users.get(credentials) is user:
            del self._users[credentials]
            name = _name_in(credentials)
            self._users_per_name[name] -= 1
            if not self._users_per_name[name]:
                del self._users_per_name[name]


def _name_in(credentials: _Credentials) -> str:
    return (named_in(credentials) or "") if isinstance(credentials, str) else credentials.user
