"""Clients of every kind that hold a watch, a lease and a lock at n1, and tell what they lose.

TLS is not simulated, so a certificate is a header from which the node takes the caller's identity.
"""

from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import product

import trio

from clientctl.client import Client
from clientctl.connection.link import KV, LEASE, WATCH, WrappedLink, dial
from clientctl.errors import KeyValueError, LeaseLost
from clientctl.user import User
from raftd.services.auth.authentication import Authenticator
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.auth_pb2 import AuthenticateRequest
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.transport.stream import StreamEnded
from tests.full_stack.addresses import endpoint_of
from tests.full_stack.go_link import GoLink
from tests.full_stack.long_leases import LongLeaseClient
from tests.full_stack.vocabulary import SCRIPTED, means
from tests.harness.service.clients import PREFIX

TTL_S = 6
WRITES_AT_S = {"first": 2.0, "later": 5.0}
EXECUTED_WITHIN_S = 2.0
SETTLE_S = 3.0
REOPEN_S = 0.2
WATCHED = f"{PREFIX}watched".encode()
ENDPOINTS = {"one": ["n1"], "three": ["n1", "n2", "n3"], "proxy": ["p1"]}


class HoldingClient(LongLeaseClient):
    @means("holds watches, leases and locks for {seconds} s", feature=SCRIPTED)
    async def hold_everything(self, seconds: float) -> None:
        """n3 must lead. Tells "holder KIND ENDPOINTS LOGIN loses: WHAT" for each client."""
        logins = ("password", "certificate") if self.cluster.has_users else ("anonymous",)
        user_of = Authenticator._user_of

        def with_certificate(authenticator, policy, call):
            if name := call.metadata.get("certificate"):
                call.identity = Identity("", Role.ADMIN, name, user=name)
            return user_of(authenticator, policy, call)

        Authenticator._user_of = with_certificate
        sign_in = AuthenticateRequest(name=self.account.user, password=self.account.password())
        async with (
            Client([endpoint_of("n3")], dial=_dialling(logins[-1], sign_in)) as witness,
            trio.open_nursery() as nursery,
        ):
            holders = [
                kind(endpoints, login, sign_in, witness)
                for kind, endpoints, login in product((Go, Library, Clientctl), ENDPOINTS, logins)
                if (endpoints, login) != ("proxy", "certificate")
            ]
            for holder in holders:
                nursery.start_soon(holder.run)
            await trio.sleep(seconds)
            await witness.put(WATCHED, "event")
            for holder in holders:
                holder.has_recovered.set()
            await trio.sleep(SETTLE_S)
            for holder in holders:
                self.story.tell(f"holder {holder.name} loses: {' '.join(sorted(await holder.losses()))}")
            nursery.cancel_scope.cancel()


class _Certified(WrappedLink):
    def _call(self, name, *arguments, metadata=None, **options):
        merged = {**(metadata or {}), "certificate": "root"}
        return getattr(self.wrapped, name)(*arguments, metadata=merged, **options)

    def __getattr__(self, name):
        return partial(self._call, name)


@asynccontextmanager
async def _dial_with_certificate(address):
    async with dial(address) as link:
        yield _Certified(link)


def _dialling(login, sign_in, **options):
    if login == "password":
        return User(sign_in.name, sign_in.password).dialling(dial, **options)
    return _dial_with_certificate if login == "certificate" else dial


class _Holder:
    def __init__(self, endpoints, login, sign_in, witness):
        self.name = f"{type(self).__name__.lower()} {endpoints} {login}"
        self.has_recovered = trio.Event()
        self._addresses = [*map(endpoint_of, ENDPOINTS[endpoints])]
        self._login, self._sign_in, self._witness = login, sign_in, witness
        self._key = f"{PREFIX}{self.name}"
        self._lost = {"watch", *(f"{it}-{part}" for it in WRITES_AT_S for part in ("write", "reply"))}
        """All that has not been seen to work."""

    async def run(self):
        async with AsyncExitStack() as stack:
            await self._connect(stack)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                nursery.start_soon(self._hold_lock)
                nursery.start_soon(self._lose_a_key)
                for which in WRITES_AT_S:
                    nursery.start_soon(self._write, which)
                    nursery.start_soon(self._look_for_write, which)

    async def losses(self):
        has_lock = (await self._witness.get(f"{self._key}/lock/", prefix=True)).count
        return self._lost | (set() if has_lock else {"lock"})

    async def _lose_a_key(self):
        """Only the library promises that a holder notices that."""

    @contextmanager
    def _trying(self, what):
        with suppress(Status, KeyValueError):
            yield
            self._lost.remove(what)

    async def _write(self, which):
        await trio.sleep(WRITES_AT_S[which])
        with self._trying(f"{which}-reply"):
            await self._put(f"{self._key}/{which}")

    async def _look_for_write(self, which):
        await trio.sleep(WRITES_AT_S[which] + EXECUTED_WITHIN_S)
        if (await self._witness.get(f"{self._key}/{which}")).count:
            self._lost.remove(f"{which}-write")


class Library(_Holder):
    def _new_client(self):
        has_others = len(self._addresses) > 1
        return Client(
            self._addresses, dial=_dialling(self._login, self._sign_in, has_other_endpoints=has_others)
        )

    async def _connect(self, stack):
        self._client = await stack.enter_async_context(self._new_client())

    async def _lose_a_key(self):
        self._lost.add("deletion")
        await self.has_recovered.wait()
        with suppress(KeyValueError), trio.CancelScope() as timeout_scope:
            try:
                async with self._client.lock(f"{self._key}/deleted", ttl=TTL_S) as lock:
                    await self._witness.delete(lock.key)
                    timeout_scope.relative_deadline = TTL_S / 3
                    await trio.sleep_forever()
            except LeaseLost:
                self._lost.remove("deletion")

    async def _watch(self):
        with self._trying("watch"):
            async with self._client.watch(WATCHED) as events:
                await anext(events)

    async def _hold_lock(self):
        with suppress(KeyValueError):
            async with self._client.lock(f"{self._key}/lock", ttl=TTL_S):
                await trio.sleep_forever()
        self._lost.add("lock")

    async def _put(self, key):
        await self._client.put(key, "")


class Clientctl(Library):
    """Each write begins at the first endpoint, without a session or a token."""

    async def _put(self, key):
        async with self._new_client() as client:
            await client.put(key, "")


class Go(_Holder):
    async def _connect(self, stack):
        connect = _dial_with_certificate if self._login == "certificate" else dial
        links = [await stack.enter_async_context(connect(address)) for address in self._addresses]
        self._link = GoLink(links, self._sign_in if self._login == "password" else None)

    async def _keep_open(self, method, use):
        while True:
            with suppress(Status, StreamEnded):
                async with self._link.stream(method) as stream:
                    return await use(stream)
            self._lost.add("stream")
            await trio.sleep(REOPEN_S)

    async def _watch(self):
        request = rpc.WatchCreateRequest(key=WATCHED)

        async def follow(stream):
            await stream.send(rpc.WatchRequest(create_request=request))
            while True:
                for response in await stream.receive_all():
                    if response.events or response.canceled:
                        return response.events
                    if not (response.created and request.start_revision):
                        request.start_revision = response.header.revision + 1

        if await self._keep_open(WATCH["Watch"], follow):
            self._lost.remove("watch")

    async def _hold_lock(self):
        """It is taken at the leader, so that n1 has no session before the first write."""
        lease = (await self._witness.lease_grant(TTL_S)).ID
        await self._witness.put(f"{self._key}/lock/{lease:x}", "", lease=lease)

        async def renew(stream):
            while True:
                await stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
                await stream.receive_all()
                await trio.sleep(TTL_S / 3)

        await self._keep_open(LEASE["LeaseKeepAlive"], renew)

    async def _put(self, key):
        await self._link.unary(KV["Put"], rpc.PutRequest(key=key.encode()), timeout=5)
