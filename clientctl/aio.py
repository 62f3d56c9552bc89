"""The client for asyncio: `clientctl.client.Client`, with the same names and arguments.

    from clientctl.aio import Client

    async with Client(["127.0.0.1:2379"]) as client:
        await client.put("a", "1")
        async with client.lock("backup"):
            ...
        async with client.watch("jobs/", prefix=True) as events:
            async for event in events:
                ...

The client runs on Trio in a thread of its own (`raftd.shared.trio_thread`). If a lease, a lock or an election
is lost, the block is cancelled, and leaving it raises `LeaseLost`.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import trio

from clientctl import client as trio_client
from clientctl import election
from clientctl.config import ELECTION_TTL_S, LOCK_TTL_S, TIMEOUT_S
from clientctl.connection.lifetime import NOT_ENTERED
from clientctl.errors import KeyValueError
from clientctl.held import Lease, Lock
from clientctl.requests import Data
from clientctl.tls import Tls
from clientctl.watch import Watch as WatchOnTrio
from raftd.shared.kv_pb2 import Event, KeyValue
from raftd.shared.rpc_pb2 import Compare, TxnResponse, WatchResponse
from raftd.shared.trio_thread import Entered, TrioThread

_P = ParamSpec("_P")
_R = TypeVar("_R")
_T = TypeVar("_T")


async def _wait(thread: TrioThread, function: Callable[[], Awaitable[_R]]) -> _R:
    """Return what an async function returns on the client's thread. When this is cancelled, so is that."""
    return await asyncio.wrap_future(thread.start(function))


def _awaited(
    method: Callable[Concatenate[trio_client.Client, _P], Awaitable[_R]],
) -> Callable[Concatenate["Client", _P], Coroutine[Any, Any, _R]]:
    """Return a method for asyncio that does what the client's own method does."""

    @wraps(method)
    async def call(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        return await _wait(client.thread, partial(method, client.on_trio, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[trio_client.Client, _P], AsyncIterator[_R]],
) -> Callable[Concatenate["Client", _P], AsyncIterator[_R]]:
    """The same for an iterator."""

    @wraps(method)
    def iterate(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> AsyncIterator[_R]:
        return _each(client.thread, lambda: method(client.on_trio, *args, **kwargs))

    return iterate


def _watching(
    method: Callable[Concatenate[trio_client.Client, _P], WatchOnTrio],
) -> Callable[Concatenate["Client", _P], "Watch"]:
    @wraps(method)
    def watch(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> "Watch":
        return Watch(client.thread, lambda: method(client.on_trio, *args, **kwargs))

    return watch


async def _each(thread: TrioThread, make: Callable[[], AsyncIterator[_R]]) -> AsyncIterator[_R]:
    iterator: list[AsyncIterator[_R]] = []

    async def step() -> _R:
        if not iterator:
            iterator.append(make())
        return await anext(iterator[0])

    while True:
        try:
            yield await _wait(thread, step)
        except StopAsyncIteration:
            return


@asynccontextmanager
async def _inside(
    thread: TrioThread, manager: Callable[[], AbstractAsyncContextManager[_T]]
) -> AsyncIterator[tuple[_T, Entered[_T]]]:
    """Be in a context manager of the client while the block runs. If that ends early, cancel the block."""
    entered = Entered(thread, manager)
    try:
        value = await asyncio.wrap_future(entered.value)
    except BaseException:
        entered.over.cancel()
        raise
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None, "a coroutine is run by a task"
    cancellations = task.cancelling()
    is_in_block, is_lost = True, False

    def end_block() -> None:
        nonlocal is_lost
        if is_in_block:
            is_lost = True
            task.cancel()

    def ended(_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(end_block)

    entered.over.add_done_callback(ended)
    try:
        yield value, entered
    except BaseException as error:
        is_in_block = False
        is_ours = is_lost and task.uncancel() <= cancellations and isinstance(error, asyncio.CancelledError)
        if not is_ours:
            with suppress(KeyValueError):
                await asyncio.shield(asyncio.wrap_future(entered.leave()))
            raise
    is_in_block = False
    await asyncio.shield(asyncio.wrap_future(entered.leave()))


class Client:
    """See `clientctl.client.Client`, also for the arguments. Use it as an async context manager."""

    def __init__(
        self,
        endpoints: Sequence[str] = ("127.0.0.1:2379",),
        *,
        timeout: float = TIMEOUT_S,
        dial_timeout: float = math.inf,
        tls: Tls | None = None,
        user: str = "",
        password: str = "",
    ) -> None:
        self.endpoints = tuple(endpoints)
        self._make = partial(
            trio_client.Client,
            endpoints,
            timeout=timeout,
            dial_timeout=dial_timeout,
            tls=tls,
            user=user,
            password=password,
        )
        self._used: tuple[TrioThread, Entered[trio_client.Client], trio_client.Client] | None = None

    def _in_use(self) -> tuple[TrioThread, Entered[trio_client.Client], trio_client.Client]:
        if self._used is None:
            raise RuntimeError(NOT_ENTERED)
        return self._used

    @property
    def thread(self) -> TrioThread:
        thread, _, _ = self._in_use()
        return thread

    @property
    def on_trio(self) -> trio_client.Client:
        _, _, client = self._in_use()
        return client

    async def __aenter__(self) -> Self:
        thread = TrioThread()
        entered = Entered(thread, self._make)
        try:
            self._used = thread, entered, await asyncio.wrap_future(entered.value)
        except BaseException:
            await asyncio.to_thread(thread.stop)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(self._close())

    async def _close(self) -> None:
        thread, entered, _ = self._in_use()
        try:
            await asyncio.wrap_future(entered.leave())
        finally:
            await asyncio.to_thread(thread.stop)

    put = _awaited(trio_client.Client.put)
    get = _awaited(trio_client.Client.get)
    delete = _awaited(trio_client.Client.delete)
    get_pages = _iterating(trio_client.Client.get_pages)
    txn = _awaited(trio_client.Client.txn)
    watch = _watching(trio_client.Client.watch)
    compact = _awaited(trio_client.Client.compact)

    lease_grant = _awaited(trio_client.Client.lease_grant)
    lease_revoke = _awaited(trio_client.Client.lease_revoke)
    lease_keep_alive = _awaited(trio_client.Client.lease_keep_alive)
    lease_time_to_live = _awaited(trio_client.Client.lease_time_to_live)
    leases = _awaited(trio_client.Client.leases)

    @asynccontextmanager
    async def lease(self, ttl: int, *, lease_id: int = 0) -> AsyncIterator[Lease]:
        """Grant a lease, keep it alive while the block runs, and revoke it afterwards."""
        grant = partial(self.on_trio.lease, ttl, lease_id=lease_id)
        async with _inside(self.thread, grant) as (lease, entered):
            yield Lease(lease, entered.over)

    @asynccontextmanager
    async def lock(
        self, name: Data, *, ttl: int = LOCK_TTL_S, lease: Lease | None = None
    ) -> AsyncIterator[Lock]:
        """Hold the lock `name` while the block runs. If this client crashes, the lock ends `ttl` seconds
        later."""
        on_trio_lease = None if lease is None else lease.on_trio
        hold = partial(self.on_trio.lock, name, ttl=ttl, lease=on_trio_lease)
        async with _inside(self.thread, hold) as (lock, entered):
            yield Lock.of(lock, entered.over)

    def election(self, name: Data, *, ttl: int = ELECTION_TTL_S) -> "Election":
        """Return the election `name`: `async with client.election("name").campaign("me"):`."""
        return Election(self.thread, self.on_trio.election(name, ttl=ttl))

    execute_put = _awaited(trio_client.Client.execute_put)
    execute_range = _awaited(trio_client.Client.execute_range)
    execute_delete = _awaited(trio_client.Client.execute_delete)
    execute_txn = _awaited(trio_client.Client.execute_txn)
    call_once = _awaited(trio_client.Client.call_once)

    status = _awaited(trio_client.Client.status)
    counters = _awaited(trio_client.Client.counters)
    health = _awaited(trio_client.Client.health)
    hash_kv = _awaited(trio_client.Client.hash_kv)
    defragment = _awaited(trio_client.Client.defragment)
    save_snapshot = _awaited(trio_client.Client.save_snapshot)
    alarm_list = _awaited(trio_client.Client.alarm_list)
    alarm_disarm = _awaited(trio_client.Client.alarm_disarm)
    member_list = _awaited(trio_client.Client.member_list)
    member_add = _awaited(trio_client.Client.member_add)
    member_remove = _awaited(trio_client.Client.member_remove)
    member_update = _awaited(trio_client.Client.member_update)
    member_promote = _awaited(trio_client.Client.member_promote)


class Watch:
    """See `clientctl.watch.Watch`. An iteration ends when another task closes the watch."""

    def __init__(self, thread: TrioThread, make: Callable[[], WatchOnTrio]) -> None:
        self._thread = thread
        self._make = make
        self._watch: WatchOnTrio | None = None
        self._responses: deque[WatchResponse] = deque()
        """Filled on the client's thread, so that nothing is lost when a waiting task is cancelled."""
        self._events: deque[Event] = deque()

    async def __aenter__(self) -> Self:
        await _wait(self._thread, lambda: self._on_trio().__aenter__())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def _on_trio(self) -> WatchOnTrio:
        """Return the watch, which is made on the client's thread."""
        if self._watch is None:
            self._watch = self._make()
        return self._watch

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._events:
            try:
                self._events.extend((await self.receive()).events)
            except trio.ClosedResourceError:
                raise StopAsyncIteration from None
        return self._events.popleft()

    async def receive(self) -> WatchResponse:
        """Return the next answer, with the events of one or more whole revisions."""
        while not self._responses:
            await _wait(self._thread, self._fill)
        return self._responses.popleft()

    async def _fill(self) -> None:
        self._responses.extend(await self._on_trio().receive_all())

    def request_progress(self) -> None:
        """Ask for the server's revision, which comes as an answer without events."""
        self._thread.call_soon(lambda: self._on_trio().request_progress())

    def close(self) -> None:
        """End the watch, and drop unread events."""
        self._thread.call_soon(lambda: self._on_trio().close())


class Election:
    """See `clientctl.election.Election`."""

    def __init__(self, thread: TrioThread, election_on_trio: election.Election) -> None:
        self._thread = thread
        self._election = election_on_trio

    @asynccontextmanager
    async def campaign(self, value: Data = b"", *, lease: Lease | None = None) -> AsyncIterator["Leadership"]:
        """Stand for election: the block begins once the election is won, and leaving it resigns."""
        on_trio_lease = None if lease is None else lease.on_trio
        campaign = partial(self._election.campaign, value, lease=on_trio_lease)
        async with _inside(self._thread, campaign) as (leadership, entered):
            yield Leadership(self._thread, leadership, Lease(leadership.lease, entered.over))

    async def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        return await _wait(self._thread, self._election.leader)

    def observe(self) -> AsyncIterator[KeyValue]:
        """Iterate over the leaders' keys and values, from the present one on."""
        return _each(self._thread, self._election.observe)


class Leadership:
    """See `clientctl.election.Leadership`."""

    def __init__(self, thread: TrioThread, leadership: election.Leadership, lease: Lease) -> None:
        self.key = leadership.key
        self.revision = leadership.revision
        self.held: Compare = leadership.held
        self.lease = lease
        self._thread = thread
        self._leadership = leadership

    async def proclaim(self, value: Data) -> TxnResponse:
        """Show another value to observers."""
        return await _wait(self._thread, partial(self._leadership.proclaim, value))

    async def resign(self) -> None:
        """Let the next candidate lead."""
        await _wait(self._thread, self._leadership.resign)
