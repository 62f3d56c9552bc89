"""The client for asyncio: `clientctl.client.Client`, with the same names and arguments.

    from clientctl.aio import Client

    async with Client(["127.0.0.1:2379"]) as client:
        await client.put("a", "1")
        async with client.lock("backup"):
            ...
        async with client.watch("jobs/", prefix=True) as events:
            async for event in events:
                ...

The client runs on Trio in a thread of its own (`raftd.shared.tasks.trio_thread`). If a lease, a lock or an
election is lost, the block is cancelled, and leaving it raises `LeaseLost`.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import trio

from clientctl import cache, election
from clientctl import client as trio_client
from clientctl.config import ELECTION_TTL_S, LOCK_TTL_S, STALE_AFTER_S, TIMEOUT_S
from clientctl.connection.lifetime import NOT_ENTERED
from clientctl.errors import ClientClosed, KeyValueError
from clientctl.internal.background_client import Background, documented_as, with_arguments
from clientctl.internal.thread_safe_handles import Lease, Lock, OpenCache, OpenElection, usable
from clientctl.requests import Data
from clientctl.tls import Tls
from clientctl.watch import Watch as WatchOnTrio
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, TxnResponse, WatchResponse
from raftd.shared.tasks.trio_thread import FORKED_TEXT, Entered, TrioThread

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

    @documented_as(method)
    async def call(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        return await _wait(client.thread, partial(method, client.on_trio, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[trio_client.Client, _P], AsyncIterator[_R]],
) -> Callable[Concatenate["Client", _P], AsyncIterator[_R]]:
    """The same for an iterator."""

    @documented_as(method, returns="AsyncIterator")
    def iterate(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> AsyncIterator[_R]:
        return _Each(client.thread, partial(method, client.on_trio, *args, **kwargs))

    return iterate


def _watching(
    method: Callable[Concatenate[trio_client.Client, _P], WatchOnTrio],
) -> Callable[Concatenate["Client", _P], "Watch"]:
    @documented_as(method, returns="Watch")
    def watch(client: "Client", /, *args: _P.args, **kwargs: _P.kwargs) -> "Watch":
        return Watch(client.thread, partial(method, client.on_trio, *args, **kwargs))

    return watch


class _Each(AsyncGenerator[_R, None]):
    """An iterator of the client's thread. Unlike a generator it survives a cancelled step, as by
    `wait_for`."""

    def __init__(self, thread: TrioThread, make: Callable[[], AsyncIterator[_R]]) -> None:
        self._thread = thread
        self._make = make
        self._iterator: AsyncIterator[_R] | None = None
        self._is_closed = False

    async def asend(self, value: None) -> _R:
        if self._is_closed:
            raise StopAsyncIteration
        return await _wait(self._thread, self._step)

    async def athrow(self, error: Any, *_: Any) -> _R:
        self._is_closed = True
        raise error

    async def _step(self) -> _R:
        if self._iterator is None:
            self._iterator = self._make()
        return await anext(self._iterator)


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
            with suppress(KeyValueError, ClientClosed):
                await asyncio.shield(asyncio.wrap_future(entered.leave()))
            raise
    is_in_block = False
    await asyncio.shield(asyncio.wrap_future(entered.leave()))


class Client:
    """A client of proxyd, of raftd nodes, or of etcd, for asyncio. Use it as an async context manager, from
    any number of tasks. In a forked child it reconnects by itself; the parent's leases, locks and watches
    stay the parent's."""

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
        self._background: Background | None = None

    def _in_use(self) -> Background:
        if self._background is None:
            raise RuntimeError(NOT_ENTERED)
        return self._background

    @property
    def thread(self) -> TrioThread:
        """The thread on which `on_trio` runs."""
        return self._in_use().thread

    @property
    def on_trio(self) -> trio_client.Client:
        """The client for Trio that does the work."""
        return self._in_use().opened.result()

    async def __aenter__(self) -> Self:
        background = self._background = Background(self, self._make)
        try:
            await asyncio.wrap_future(background.opened)
        except BaseException:
            await asyncio.to_thread(background.close)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.shield(asyncio.to_thread(self._in_use().close))

    put = _awaited(trio_client.Client.put)
    get = _awaited(trio_client.Client.get)
    delete = _awaited(trio_client.Client.delete)
    get_pages = _iterating(trio_client.Client.get_pages)
    every = _iterating(trio_client.Client.every)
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
            yield Lease(lease, entered)

    @asynccontextmanager
    async def lock(
        self, name: Data, *, ttl: int = LOCK_TTL_S, lease: Lease | None = None, timeout: float | None = None
    ) -> AsyncIterator[Lock]:
        """Hold the lock `name` while the block runs. If this client crashes, the lock ends `ttl` seconds
        later. It has a lease of its own, or uses `lease`; callers that share a lease also share the lock.

        Raises `WaitTimeout` if another client still holds it after `timeout` seconds; with `timeout=0` this
        is a try-lock.
        """
        hold = partial(self.on_trio.lock, name, ttl=ttl, lease=usable(lease), timeout=timeout)
        async with _inside(self.thread, hold) as (lock, entered):
            yield Lock.of(lock, entered)

    @asynccontextmanager
    async def cache(self, prefix: Data, *, stale_after: float = STALE_AFTER_S) -> AsyncIterator["Cache"]:
        """Keep the keys under `prefix` in a read-only mapping while the block runs.

        It survives failovers and compactions. `wait(revision)` waits until it shows a write, and `is_stale`
        is true while no server has confirmed it for `stale_after` seconds.
        """
        thread = self.thread
        async with _inside(thread, partial(self.on_trio.cache, prefix, stale_after=stale_after)) as (
            opened,
            _,
        ):
            yield Cache(thread, opened)

    def election(self, name: Data, *, ttl: int = ELECTION_TTL_S) -> "Election":
        """Return the election `name`: `async with client.election("name").campaign("me"):`."""
        return Election(self.thread, self.on_trio.election(name, ttl=ttl), self)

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


Client.__doc__ = with_arguments(Client.__doc__)


class Watch:
    """An iterator over events, and a context manager that waits until a server has opened the watch.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone`, after all events that came before. An iteration
    ends when another task closes the watch.
    """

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
            except (trio.ClosedResourceError, ClientClosed):
                raise StopAsyncIteration from None
        return self._events.popleft()

    async def receive(self, *, timeout: float | None = None) -> WatchResponse:
        """Return the next answer, with the events of one or more whole revisions.

        Raises `WaitTimeout` if none comes within `timeout` seconds; the watch stays open.
        """
        while not self._responses:
            await _wait(self._thread, partial(self._fill, timeout))
        return self._responses.popleft()

    async def _fill(self, timeout: float | None) -> None:
        self._responses.extend(await self._on_trio().receive_all(timeout=timeout))

    def request_progress(self) -> None:
        """Ask for the server's revision, which comes as an answer without events."""
        self._thread.call_soon(lambda: self._on_trio().request_progress())

    def close(self) -> None:
        """End the watch, and drop unread events."""
        self._thread.call_soon(lambda: self._on_trio().close())


class Cache(OpenCache):
    """A read-only mapping that follows a prefix."""

    def __init__(self, thread: TrioThread, opened: cache.Cache) -> None:
        self._thread = thread
        self._opened = opened

    @property
    def on_trio(self) -> cache.Cache:
        if self._thread.is_inherited:
            raise RuntimeError(FORKED_TEXT)
        return self._opened

    async def wait(self, revision: int, *, timeout: float | None = None) -> cache.Snapshot:
        """Return a snapshot at `revision` or later, such as that of a write's reply, to any key.

        Raises `WaitTimeout` after `timeout` seconds.
        """
        return await _wait(self._thread, partial(self._opened.wait, revision, timeout=timeout))


class Election(OpenElection):
    """An election by name: one candidate leads at a time, in the order in which they came."""

    @asynccontextmanager
    async def campaign(
        self, value: Data = b"", *, lease: Lease | None = None, timeout: float | None = None
    ) -> AsyncIterator["Leadership"]:
        """Stand for election: the block begins once the election is won, and leaving it resigns.

        Raises `WaitTimeout` if another candidate still leads after `timeout` seconds.
        """
        campaign = partial(self._election.campaign, value, lease=usable(lease), timeout=timeout)
        async with _inside(self._thread, campaign) as (leadership, entered):
            yield Leadership(self._thread, leadership, Lease(leadership.lease, entered))

    async def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        return await _wait(self._thread, self._election.leader)

    def observe(self) -> AsyncIterator[KeyValue]:
        """Iterate over the leaders' keys and values, from the present one on."""
        return _Each(self._thread, self._election.observe)


class Leadership:
    """An election that is won. `revision` is a fencing token; `held` is a condition for `Client.txn`: do this
    only while this client leads."""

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
