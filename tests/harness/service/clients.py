"""One steady client for each column of the table. Each repeats its call, and notes the times."""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager
from itertools import count, cycle

import trio

from clientctl.client import Client
from clientctl.connection.link import REQUIRE_LEADER, WATCH, Dial, Link, method_of
from clientctl.errors import KeyValueError, LeaseLost
from clientctl.leases import renew_once
from clientctl.requests import compare, put_request, range_request, txn_request
from raftd.kv.limits import LIMITS
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.stream import StreamEnded
from tests.harness.service.table import (
    EXPIRING_TTL_S,
    FAILOVER_S,
    LIBRARY,
    NO_SPACE,
    SYNCS_PER_WRITE,
    UNAVAILABLE,
    Column,
    Effect,
    Situation,
    columns,
)
from tests.harness.service.waits import SERVED, Attempt

PREFIX = "SERVICE/"
LARGE_PREFIX = PREFIX + "~"
"""The lists leave these keys out."""
VALUE = bytes(3000)
"""More than one packet."""
PAUSE_S, RETRY_S = 0.4, 0.2
TIMEOUT_S = 2.5
SLOW_WRITE_BYTES_PER_S = 100_000
"""Of each route, so that all together fit into a thin link."""
SET_UP_S = 60.0
LOCK_TTL_S, SHORT_TTL_S, LONG_TTL_S = 10, 60, 3600
FAILURES = (KeyValueError, Status, StreamEnded, OSError, trio.BrokenResourceError)


class SteadyClients:
    """`nodes` has the addresses of all nodes by name, of which those in `visited` get clients of their own.
    `is_ready` asks an address for /readyz. Each route renews `long_leases` in turn: with enough of them,
    every renewal needs a checkpoint."""

    def __init__(
        self,
        nodes: Mapping[str, str],
        visited: list[str],
        proxy: str,
        dial: Dial,
        is_ready: Callable[[str], Awaitable[bool]],
        now: Callable[[], float],
        long_leases: int,
    ) -> None:
        self.attempts: dict[Column, list[Attempt]] = {column: [] for column in columns(visited)}
        self.timeout_s = TIMEOUT_S
        self.is_mild = False
        """True if nothing really fails. Only then do the clients make slow writes."""
        self.written = 0
        """The revision of the last acknowledged put, which all watches are to see."""
        self.leases: list[int] = []
        self.dial, self.is_ready, self.now, self.long_leases = dial, is_ready, now, long_leases
        self._nodes, self._proxy = nodes, proxy

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED) -> None:
        """Start once all have their leases, and run until cancelled."""
        async with AsyncExitStack() as stack:
            routes = {}
            for route, at in dict.fromkeys(column[1:] for column in self.attempts):
                addresses = (
                    [*self._nodes.values()] if route == LIBRARY else [self._nodes.get(at, self._proxy)]
                )
                client = await stack.enter_async_context(Client(addresses, dial=self.dial, timeout=SET_UP_S))
                if route == LIBRARY:
                    kind, second = _Library, Client(addresses, dial=self.dial, timeout=SET_UP_S)
                else:
                    kind, second = _Stock, self.dial(addresses[0])
                link = await stack.enter_async_context(second)
                routes[route, at] = kind(self, at or route, addresses[0], client, link)
                await routes[route, at].set_up()
            nursery = await stack.enter_async_context(trio.open_nursery())
            for column in self.attempts:
                call = getattr(routes[column[1:]], column.call.replace(" ", "_"))
                nursery.start_soon(self._repeat, call, _Notes(self, column))
            task_status.started()

    def prepare_for(self, situation: Situation) -> None:
        self.is_mild = situation.effect is Effect.MILD
        if self.is_mild:
            self.timeout_s = FAILOVER_S
        else:
            self.timeout_s = TIMEOUT_S + (
                0 if situation.spares_majority else SYNCS_PER_WRITE * situation.sync_s
            )

    def are_all_served_since(self, since: float) -> bool:
        return all(
            any(it.outcome == SERVED and it.ended > since for it in made[-2:])
            for made in self.attempts.values()
        )

    async def _repeat(self, call: Callable[[_Notes], Awaitable[object]], notes: _Notes) -> None:
        while True:
            try:
                await call(notes)
            except (*FAILURES, trio.TooSlowError):
                await trio.sleep(RETRY_S)
            else:
                await trio.sleep(PAUSE_S)


class _Notes:
    def __init__(self, clients: SteadyClients, column: Column) -> None:
        self._clients, self._attempts = clients, clients.attempts[column]
        self._is_library = column.route == LIBRARY
        self._timeout = trio.CancelScope()

    @contextmanager
    def attempt(self, *, is_patient: bool = False) -> Iterator[Attempt]:
        """A stock client gives up after a while and tries again. The library does its own retrying."""
        clients = self._clients
        self._attempts.append(attempt := Attempt(clients.now()))
        timeout_s = SET_UP_S if is_patient or self._is_library else clients.timeout_s
        try:
            with trio.fail_after(timeout_s) as self._timeout:
                yield attempt
            attempt.outcome = SERVED
        except FAILURES as error:
            attempt.outcome = _outcome_of(error)
            raise
        finally:
            attempt.ended = clients.now()

    def count_from(self, began: float) -> None:
        """Move the start of the current attempt, and its timeout with it."""
        attempt = self._attempts[-1]
        self._timeout.deadline += began - attempt.began
        attempt.began = began


def _outcome_of(error: Exception) -> str:
    if not isinstance(error, KeyValueError | Status):
        return UNAVAILABLE
    if errors.NO_SPACE.matches(error):
        return NO_SPACE
    return UNAVAILABLE if error.code == errors.UNAVAILABLE and "timed out" not in error.text else error.text


class _Stock:
    """Has a method for each of the table's calls, which it makes on one connection, as etcd's clients do."""

    def __init__(
        self, clients: SteadyClients, name: str, address: str, client: Client, link: Link | Client
    ) -> None:
        self._clients, self._address, self._client, self._link = clients, address, client, link
        self._own, self._numbers = f"{PREFIX}{name}/", count()

    async def set_up(self) -> None:
        ttls = [SHORT_TTL_S] + [LONG_TTL_S] * self._clients.long_leases
        self._short, *long = leases = [(await self._client.lease_grant(ttl)).ID for ttl in ttls]
        self._long = cycle(long)
        self._clients.leases += leases

    async def _send(self, request):
        if isinstance(request, rpc.LeaseKeepAliveRequest):
            return await renew_once(self._link, request.ID)
        metadata = None if getattr(request, "serializable", False) else REQUIRE_LEADER
        return await self._link.unary(method_of(request), request, metadata=metadata)

    async def _call(self, notes, request):
        with notes.attempt():
            return await self._send(request)

    async def put(self, notes):
        reply = await self._call(notes, put_request(PREFIX + "key", VALUE))
        self._clients.written = max(self._clients.written, reply.header.revision)

    async def get(self, notes):
        await self._call(notes, range_request(PREFIX + "key"))

    async def list(self, notes):
        await self._call(
            notes, rpc.RangeRequest(key=PREFIX.encode(), range_end=LARGE_PREFIX.encode(), limit=10)
        )

    async def serializable_get(self, notes):
        await self._call(notes, rpc.RangeRequest(key=f"{PREFIX}key".encode(), serializable=True))

    async def transaction(self, notes):
        key = self._own + "transaction"
        await self._call(notes, txn_request([compare(key, "version", ">", -1)], [put_request(key)]))

    async def slow_write(self, notes):
        """Its reply is too large to be stored for a retry. It shares its connection with reads."""
        if not self._clients.is_mild:
            with notes.attempt():
                return
        value = bytes(LIMITS.max_kept_result_bytes + 1)
        await self._call(
            notes, rpc.PutRequest(key=f"{LARGE_PREFIX}{self._own}".encode(), value=value, prev_kv=True)
        )
        await trio.sleep(len(value) / SLOW_WRITE_BYTES_PER_S)

    async def short_keepalive(self, notes):
        await self._call(notes, rpc.LeaseKeepAliveRequest(ID=self._short))

    async def long_keepalive(self, notes):
        await self._call(notes, rpc.LeaseKeepAliveRequest(ID=next(self._long)))

    async def expiry(self, notes):
        """A new leader gives the lease its full TTL again. A real fault may cost that once. A mild fault may
        move the leadership often, so there the wait counts from the first call that finds the last term."""
        lease = await self._call(notes, rpc.LeaseGrantRequest(TTL=EXPIRING_TTL_S))
        term = lease.header.raft_term
        await trio.sleep(2 * EXPIRING_TTL_S)
        with notes.attempt():
            while True:
                sent_at = self._clients.now()
                reply = await self._send(rpc.LeaseTimeToLiveRequest(ID=lease.ID))
                if not reply.grantedTTL:
                    return
                if self._clients.is_mild and reply.header.raft_term > term:
                    term = reply.header.raft_term
                    notes.count_from(sent_at)
                await trio.sleep(RETRY_S)

    async def lock(self, notes):
        """Losing the lock counts as a wait for its whole TTL."""
        try:
            async with self._client.lock(f"{self._own}lock{next(self._numbers)}", ttl=LOCK_TTL_S):
                while True:
                    with notes.attempt():
                        pass
                    await trio.sleep(PAUSE_S)
        except LeaseLost:
            with notes.attempt() as attempt:
                attempt.began -= LOCK_TTL_S
                raise

    async def watch(self, notes):
        request = rpc.WatchRequest(create_request={"key": f"{PREFIX}key".encode()})
        async with AsyncExitStack() as stack:
            with notes.attempt():
                opened = self._link.stream(WATCH["Watch"], metadata=REQUIRE_LEADER)
                stream = await stack.enter_async_context(opened)
                await stream.send(request)
                created, *_ = responses = await stream.receive_all()
            await self._follow(
                notes, stream.receive_all, max(created.header.revision, _last_event(responses))
            )

    async def _follow(self, notes, receive_all, seen):
        while True:
            awaited = self._clients.written
            with notes.attempt(is_patient=True):
                while seen < awaited:
                    seen = max(seen, _last_event(await receive_all()))
            await trio.sleep(PAUSE_S)

    async def readyz(self, notes):
        with notes.attempt():
            if not await self._clients.is_ready(self._address):
                raise Status(errors.UNAVAILABLE, "not ready")


def _last_event(responses) -> int:
    if any(response.canceled for response in responses):
        raise StreamEnded
    return max((event.kv.mod_revision for response in responses for event in response.events), default=0)


class _Library(_Stock):
    """Its `link` is a second client for the reads: one that writes goes to the leader, and reads there.
    Beside slow writes, the gets use the writing client."""

    async def get(self, notes):
        with notes.attempt():
            await (self._client if self._clients.is_mild else self._link).get(PREFIX + "key")

    async def _send(self, request):
        client = self._client
        match request:
            case rpc.PutRequest():
                return await client.execute_put(request)
            case rpc.RangeRequest():
                return await self._link.execute_range(request)
            case rpc.TxnRequest():
                return await client.execute_txn(request)
            case rpc.LeaseGrantRequest():
                return await client.lease_grant(request.TTL)
            case rpc.LeaseTimeToLiveRequest():
                return await client.lease_time_to_live(request.ID)
        return await client.lease_keep_alive(request.ID)

    async def watch(self, notes):
        async with AsyncExitStack() as stack:
            with notes.attempt():
                watch = await stack.enter_async_context(self._client.watch(PREFIX + "key"))
            await self._follow(notes, watch.receive_all, watch.created_revision)
