"""The client for asyncio: `clientctl.client.Client`, with the same names and arguments.

    from clientctl.aio import Client

    async with Client(["127.0.0.1:2379"]) as client:
        await client.put("a", "1")
        async with client.lock("backup"):
            ...
        async with client.watch("jobs/", prefix=True) as events:
            async for event in events:
                ...

The client runs on Trio in a thread of its own (`clientctl.threads.trio_thread`). If a lease, a lock or an
election is lost, the block is cancelled, and leaving it raises `LeaseLost`.
"""

import asyncio
import contextvars
import math
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Any, Concatenate, Self, overload

import trio

from clientctl import cache, election, job_queue
from clientctl import client as trio_client
from clientctl.arguments.configured_client import arguments_of
from clientctl.arguments.durations import Duration
from clientctl.arguments.endpoints import listed
from clientctl.arguments.key_ranges import name_of
from clientctl.config import (
    ELECTION_TTL_S,
    JOB_ATTEMPTS,
    JOB_RETRY_DELAY_MAX_S,
    JOB_RETRY_DELAY_S,
    JOBS_LISTED,
    LEAD_TTL_S,
    LOCK_TTL_S,
    STALE_AFTER_S,
    TIMEOUT_S,
)
from clientctl.connection.lifetime import AsyncOnly
from clientctl.errors import ClientClosed, KeyValueError, WaitTimeout
from clientctl.handles.blocks import Deferred, OpenBlocks
from clientctl.handles.decorators import AsyncGuard, refuse_generator
from clientctl.handles.waits import Reader
from clientctl.job_queue import Job
from clientctl.lock import Lock as LockOnTrio
from clientctl.recipes.callers import Caller
from clientctl.recipes.leading import Terms
from clientctl.recipes.update import Update
from clientctl.requests import Consistency, Data, Operation, txn_request
from clientctl.semaphore import BaseSemaphore
from clientctl.threads import holds
from clientctl.threads.background_client import Background, PerProcess, documented_as, with_arguments
from clientctl.threads.promise import Promise
from clientctl.threads.thread_safe_handles import (
    CacheHandle,
    ElectionHandle,
    LeadershipHandle,
    Lease,
    Lock,
    MutexHandle,
    QueueHandle,
    RegistrationHandle,
)
from clientctl.threads.thread_safe_iterators import IteratorHandle, WatchHandle, read_filters
from clientctl.threads.trio_thread import FORKED_TEXT, HeldContext, TrioThread
from clientctl.tls import Tls
from clientctl.watch import Watch as WatchOnTrio
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, TxnResponse, WatchResponse
lazy from clientctl.recipes.queue.inspection import JobState
lazy from clientctl.recipes.queue.worker import Finish, WorkOptions, run_handler

__all__ = [
    "Cache",
    "Client",
    "Election",
    "Job",
    "Leadership",
    "Lease",
    "Lock",
    "Mutex",
    "Queue",
    "Registration",
    "Semaphore",
    "Watch",
]


_open_close_lock = PerProcess(threading.RLock)
"""Held while a client opens or begins to close, because the event loops of several threads may share it."""


async def _wait[R](thread: TrioThread, function: Callable[[], Awaitable[R]]) -> R:
    """Run an async function on the client's thread and return its result. Cancellation propagates to it."""
    return await asyncio.wrap_future(thread.start(function))


def _wrap_call[R, **P](
    method: Callable[Concatenate[trio_client.Client, P], Awaitable[R]],
) -> Callable[Concatenate[Client, P], Coroutine[Any, Any, R]]:
    """Wrap a method of the Trio client as an asyncio coroutine method."""

    @documented_as(method)
    async def call(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await _wait(client.thread, partial(method, client.on_trio, *args, **kwargs))

    return call


def _wrap_iterator[R, **P](
    method: Callable[Concatenate[trio_client.Client, P], Reader[R]],
) -> Callable[Concatenate[Client, P], _Iterator[R]]:
    """Wrap a method of the Trio client that returns an async iterator."""

    @documented_as(method, returns="AsyncIterator")
    def iterate(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> _Iterator[R]:
        return _Iterator(client.thread, method(client.on_trio, *args, **kwargs), client)

    return iterate


def _wrap_watch[**P](
    method: Callable[Concatenate[trio_client.Client, P], WatchOnTrio],
) -> Callable[Concatenate[Client, P], Watch]:
    @documented_as(method, returns="Watch")
    def watch(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> Watch:
        read_filters(kwargs)
        handle = Watch(client.thread, partial(method, client.on_trio, *args, **kwargs), client)
        handle._tell(WatchOnTrio.start)  # the thread gets to this before any later operation
        return handle

    return watch


class _Iterator[R](IteratorHandle[R], AsyncGenerator[R]):
    """An async iterator. Unlike a generator, it survives a cancelled step, as by `asyncio.wait_for`."""

    async def asend(self, value: None) -> R:
        while not self._is_closed:
            if not self._items:
                with self._step():
                    await _wait(self._thread, self._fill)
            with suppress(IndexError):  # another task was first
                return self._items.popleft()
        raise StopAsyncIteration

    async def athrow(self, error: Any, *_: Any) -> R:
        self.close()
        raise error


def _current_task() -> object:
    with suppress(RuntimeError):  # another thread is asking
        return asyncio.current_task()
    return None


def _call_when_set[T](promise: Promise[T], callback: Callable[[], object]) -> None:
    """Call `callback` in the running loop once `promise` is set. The callback may be called twice."""
    loop = asyncio.get_running_loop()

    def schedule() -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(callback)

    promise.when_set(schedule)


async def _wait_for_result[T](promise: Promise[T]) -> T:
    is_set = asyncio.Event()
    _call_when_set(promise, is_set.set)
    await is_set.wait()
    return promise.result()


async def _wait_until_closed(promises: list[Promise[None]]) -> None:
    try:
        for promise in promises:
            await _wait_for_result(promise)
    except asyncio.CancelledError:
        # `asyncio.run` waits for its executor, so the process does not exit before the locks are released.
        with suppress(RuntimeError):  # no thread can be started
            asyncio.get_running_loop().run_in_executor(None, promises[0].result)
        raise


async def _enter[T](context: HeldContext[T]) -> T:
    try:
        return await _wait_for_result(context.enter())
    except BaseException:
        context.abandon()
        raise


class _Body:
    """The body of an `async with` statement, which runs in the current asyncio task.

    `context` is the matching block on the client's thread. If there is a `lease`, the task is cancelled when
    the lease is lost, or when the block on the client's thread is cancelled.
    """

    def __init__(self, context: HeldContext[Any], lease: Lease | None) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine is run by a task"
        self._context = context
        self._task = task
        self._earlier_cancellations = task.cancelling()
        self._is_running = True
        self._is_lost = False
        self._timer: asyncio.TimerHandle | None = None
        if lease is not None:
            _call_when_set(context.ending, self._cancel)
            self._set_timer(lease)

    def _cancel(self) -> None:
        # If the handle was dropped, no block would turn the cancellation into `LeaseLost`.
        has_block = not (self._context.is_left or self._context.orphan)
        if self._is_running and not self._is_lost and has_block:
            self._is_lost = True
            self._task.cancel()

    def _set_timer(self, lease: Lease) -> None:
        self._timer = asyncio.get_running_loop().call_later(lease.on_trio.remaining_s, self._on_timer, lease)

    def _on_timer(self, lease: Lease) -> None:
        """Cancel the body if the lease has run out. The client's thread checks that too, but after the
        process was paused, the asyncio loop may run first."""
        if not lease.on_trio.remaining_s and lease.on_trio.lost:
            self._cancel()
        else:
            self._set_timer(lease)

    async def end(self, error: BaseException | None) -> bool:
        """Leave the block on the client's thread. `error` is the exception that ended the body, if any.
        Return True if it is the cancellation that this object requested. Any other `error` takes precedence
        over an exception from leaving the block."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()
        # `uncancel` withdraws this object's request, and returns the number of requests that remain.
        is_only_request = self._is_lost and self._task.uncancel() <= self._earlier_cancellations
        is_own_cancellation = is_only_request and isinstance(error, asyncio.CancelledError)
        try:
            await _wait_for_result(self._context.leave())
        except KeyValueError, ClientClosed:
            if error is None or is_own_cancellation:
                raise
        if is_own_cancellation:  # raise `ClientClosed`, or the cancelled body would seem to have finished
            self._context.thread.check_open()
        return is_own_cancellation


class _Block[T](Deferred[holds.Hold[T]], AsyncGuard):
    """Holds a lease, a leadership, a registration or a job while its block runs."""

    async def __aenter__(self) -> T:
        self._begin()
        try:
            context = self._source.new_context()
            self._value, lease = self._source.value_of(await _enter(context), context)
        except BaseException:
            self._end()
            raise
        context.outlive(self, self._source.what)
        self._body = _Body(context, lease)
        return self._value

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        try:
            self._source.on_exit(self._value, error)
            return await self._body.end(error)
        finally:
            self._end()


class _CacheBlock(Deferred[Callable[[], HeldContext[cache.Cache]]], AsyncGuard):
    """Keeps a cache current while its block runs. If the client closes first, the cache turns stale."""

    async def __aenter__(self) -> Cache:
        self._begin()
        try:
            context = self._context = self._source()
            self._cache = Cache(context.thread, await _enter(context))
        except BaseException:
            self._end()
            raise
        context.abandon_with(self._cache)
        return self._cache

    async def __aexit__(self, *_: object) -> None:
        try:
            with suppress(ClientClosed):
                await _wait_for_result(self._context.leave())
        finally:
            self._end()


class Client(AsyncOnly):
    """An asyncio client for proxyd, raftd nodes or etcd. Use it in an `async with` block, or `close` it. Any
    number of tasks may share it. The last of their blocks closes it, and a later block opens it again. A
    forked child reconnects automatically, but does not inherit the parent's leases, locks and watches."""

    def __init__(
        self,
        endpoints: Sequence[str] = ("127.0.0.1:2379",),
        *,
        timeout: Duration = TIMEOUT_S,
        dial_timeout: Duration = math.inf,
        tls: Tls | None = None,
        user: str = "",
        password: str = "",
        plaintext_networks: Sequence[str] = (),
    ) -> None:
        self.endpoints = listed(endpoints)
        self._make_trio_client = partial(
            trio_client.Client,
            endpoints,
            timeout=timeout,
            dial_timeout=dial_timeout,
            tls=tls,
            user=user,
            password=password,
            plaintext_networks=plaintext_networks,
        )
        self._background: Background | None = None
        self._is_closed = False
        self._blocks = OpenBlocks()

    def _require_background(self) -> Background:
        if (background := self._background) is not None:
            return background
        with _open_close_lock.get():
            if self._background is None:
                if self._is_closed:
                    raise ClientClosed("this client is closed")
                self._background = Background(self, self._make_trio_client)
            return self._background

    def __repr__(self) -> str:
        return f"clientctl.aio.Client({list(self.endpoints)})"

    @classmethod
    def from_config(
        cls,
        path: str | PathLike[str] | None = None,
        *,
        timeout: Duration | None = None,
        user: str = "",
        password: str = "",
    ) -> Self:
        """Create a client with the settings of the `clientctl` command, such as endpoints and certificates.

        They come from the TOML file at `path`, then from the `CLIENTCTL_…` and `ETCDCTL_…` variables, the
        file in `CLIENTCTL_CONFIG_FILE`, and `/etc/raftd/clientctl.toml` (except on Windows). If the file at
        `path` has endpoints, the variables that select a cluster or a user are ignored. The other arguments
        override all of these. An invalid setting raises a ValueError that names the file or variable.
        """
        return cls(**arguments_of(path, timeout, user, password))

    @property
    def thread(self) -> TrioThread:
        """The thread on which `on_trio` runs.

        :meta private:
        """
        return self._require_background().thread

    @property
    def on_trio(self) -> trio_client.Client:
        """The underlying Trio client.

        :meta private:
        """
        return self._require_background().client

    async def __aenter__(self) -> Self:
        with _open_close_lock.get():
            if self._is_closed:
                self._background, self._is_closed = None, False
            background = self._require_background()
            self._blocks.begin()
        try:
            await _wait_for_result(background.opened)
            background.check_open()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        with _open_close_lock.get():
            closing = self._begin_closing() if self._blocks.end() else []
        await _wait_until_closed(closing)

    async def close(self) -> None:
        """Close the client, failing any operations that other tasks are waiting for. Idempotent.

        A lock that is still held is not released, because its holder may still be working: it becomes `lost`
        immediately, and expires after its `ttl`.
        """
        await _wait_until_closed(self._begin_closing())

    def _begin_closing(self) -> list[Promise[None]]:
        with _open_close_lock.get():
            self._is_closed, self._blocks = True, OpenBlocks()
            return [] if self._background is None else self._background.begin_closing()

    put = _wrap_call(trio_client.Client.put)
    get = _wrap_call(trio_client.Client.get)
    get_dict = _wrap_call(trio_client.Client.get_dict)
    delete = _wrap_call(trio_client.Client.delete)
    get_pages = _wrap_iterator(trio_client.Client.get_pages)
    every = _wrap_iterator(trio_client.Client.every)
    watch = _wrap_watch(trio_client.Client.watch)
    compact = _wrap_call(trio_client.Client.compact)

    @overload
    async def get_value(
        self, key: Data, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | None: ...

    @overload
    async def get_value[T](
        self, key: Data, default: T, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | T: ...

    @documented_as(trio_client.Client.get_value)
    async def get_value(self, key: Data, default: object = None, **options: Any) -> object:
        return await _wait(self.thread, partial(self.on_trio.get_value, key, default, **options))

    @documented_as(trio_client.Client.txn)
    async def txn(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[Operation] = (),
        failure: Iterable[Operation] = (),
        *,
        timeout: Duration | None = None,
    ) -> TxnResponse:
        # Built here, because a generator among the arguments must not run on the client's thread.
        return await self.execute_txn(txn_request(compare, success, failure), timeout=timeout)

    @documented_as(trio_client.Client.update)
    async def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> bytes:
        thread, client = self.thread, self.on_trio
        update = Update(client, client.update_turns, key, ttl, timeout)
        try:
            while True:
                value = function(await _wait(thread, update.read))
                if await _wait(thread, partial(update.write, value)):
                    return update.value
        finally:
            thread.call_soon(update.end)

    lease_grant = _wrap_call(trio_client.Client.lease_grant)
    lease_revoke = _wrap_call(trio_client.Client.lease_revoke)
    lease_keep_alive = _wrap_call(trio_client.Client.lease_keep_alive)
    lease_time_to_live = _wrap_call(trio_client.Client.lease_time_to_live)
    leases = _wrap_call(trio_client.Client.leases)

    def lease(self, ttl: Duration, *, lease_id: int = 0) -> _Block[Lease]:
        """Grant a lease, keep it alive while the block runs, and revoke it afterwards."""
        return _Block("lease", holds.of_lease(self, ttl, lease_id))

    @documented_as(trio_client.Client.register, returns="_Block[Registration]")
    def register(self, key: Data, value: Data = b"", *, ttl: Duration = LOCK_TTL_S) -> _Block[Registration]:
        return _Block("register", holds.of_registration(self, Registration, key, value, ttl))

    @documented_as(trio_client.Client.lock, returns="Mutex")
    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = LOCK_TTL_S,
        lease: Lease | None = None,
        timeout: Duration | None = None,
    ) -> Mutex:
        return Mutex(self, name, ttl, lease, timeout)

    @documented_as(trio_client.Client.semaphore, returns="Semaphore")
    def semaphore(
        self, name: Data, limit: int, *, ttl: Duration = LOCK_TTL_S, timeout: Duration | None = None
    ) -> Semaphore:
        new_permit = partial(Mutex, self, name, ttl, None, timeout, limit)  # None: no shared lease
        return Semaphore(name_of(name), limit, new_permit, _current_task)

    @documented_as(trio_client.Client.queue, returns="Queue")
    def queue(
        self,
        name: Data,
        *,
        ttl: Duration = LOCK_TTL_S,
        retry_delay: Duration = JOB_RETRY_DELAY_S,
        max_retry_delay: Duration = JOB_RETRY_DELAY_MAX_S,
    ) -> Queue:
        return Queue(self, name, ttl, retry_delay, max_retry_delay)

    @documented_as(trio_client.Client.lead)
    async def lead[T](
        self,
        name: Data,
        function: Callable[[Leadership], Awaitable[T]],
        *,
        value: Data = b"",
        ttl: Duration = LEAD_TTL_S,
    ) -> T:
        return await self.election(name, ttl=ttl).lead(function, value=value)

    def cache(self, prefix: Data, *, stale_after: Duration = STALE_AFTER_S) -> _CacheBlock:
        """Cache the keys under `prefix` in a read-only mapping while the block runs.

        It survives failovers, compactions and restores. `wait(revision)` waits until it reflects a write.
        `is_stale` is true if no server has confirmed its contents in the last `stale_after` seconds.
        """

        def new_context() -> HeldContext[cache.Cache]:
            make = partial(self.on_trio.cache, prefix, stale_after=stale_after)
            return HeldContext(self.thread, make, client=self)

        return _CacheBlock("cache", new_context)

    def election(self, name: Data, *, ttl: Duration = ELECTION_TTL_S) -> Election:
        """Return the election `name`: `async with client.election("name").campaign("me"):`."""
        return Election(self.thread, self.on_trio.election(name, ttl=ttl), self)

    execute_put = _wrap_call(trio_client.Client.execute_put)
    execute_range = _wrap_call(trio_client.Client.execute_range)
    execute_range_pages = _wrap_iterator(trio_client.Client.execute_range_pages)
    execute_delete = _wrap_call(trio_client.Client.execute_delete)
    execute_txn = _wrap_call(trio_client.Client.execute_txn)
    call_once = _wrap_call(trio_client.Client.call_once)

    status = _wrap_call(trio_client.Client.status)
    counters = _wrap_call(trio_client.Client.counters)
    top = _wrap_call(trio_client.Client.top)
    sizes = _wrap_call(trio_client.Client.sizes)
    leader_table = _wrap_call(trio_client.Client.leader_table)
    member_names = _wrap_call(trio_client.Client.member_names)
    history = _wrap_call(trio_client.Client.history)
    health = _wrap_call(trio_client.Client.health)
    hash_kv = _wrap_call(trio_client.Client.hash_kv)
    defragment = _wrap_call(trio_client.Client.defragment)
    save_snapshot = _wrap_call(trio_client.Client.save_snapshot)
    alarm_list = _wrap_call(trio_client.Client.alarm_list)
    alarm_disarm = _wrap_call(trio_client.Client.alarm_disarm)
    member_list = _wrap_call(trio_client.Client.member_list)
    member_add = _wrap_call(trio_client.Client.member_add)
    member_remove = _wrap_call(trio_client.Client.member_remove)
    member_update = _wrap_call(trio_client.Client.member_update)
    member_promote = _wrap_call(trio_client.Client.member_promote)


Client.__doc__ = with_arguments(Client.__doc__)


class Mutex(MutexHandle, AsyncGuard):
    """Returned by `Client.lock`. Use it in `async with`, or call `acquire` and `release`, any number of
    times. Only one of the tasks that share it can hold it at a time. It is not reentrant."""

    _body: _Body

    async def __aenter__(self) -> Lock:
        context = self._new_context(self._timeout_s)
        lock = await self._take(context)
        self._body = _Body(context, lock.lease)
        return lock

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._body.end(error)

    async def _take(self, context: HeldContext[LockOnTrio]) -> Lock:
        lock = self._record_acquisition(context, await _enter(context))
        context.outlive(self, self._description)
        return lock

    # `acquire` and `release` identify their caller before they return the coroutine, because
    # `asyncio.wait_for` and `asyncio.shield` may run the coroutine in another task.

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> Coroutine[Any, Any, bool]:
        """Wait for the lock and return True, or return False if it is still held by someone else after
        `timeout`, which defaults to the one passed to `Client.lock`. With `blocking=False`, do not wait.
        Losing the lock does not cancel your task, so check `lost`."""

        async def acquire(caller: Caller | None) -> bool:
            context = self._new_context(self._wait_s(blocking, timeout))
            with suppress(WaitTimeout), self._recording_attempt(caller):
                await self._take(context)
                return True
            return False

        return acquire(self._caller(_current_task()))

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock. Raises `LeaseLost` if it was lost while held, and RuntimeError if it has not been
        acquired."""

        async def release(caller: Caller | None) -> None:
            self._check_release(caller)
            await _wait_for_result(self._context_to_release().leave())

        return release(self._caller(_current_task()))


class Semaphore(BaseSemaphore[Lease, Mutex], AsyncGuard):
    """Returned by `Client.semaphore`. Use it in `async with`, or call `acquire` and `release`. Tasks that
    share it should each call `new_permit`; otherwise it infers from the call stack which permit a call refers
    to."""

    async def __aenter__(self) -> Lock:
        with self._taking(Caller.of_method(self._runner()), has_block=True) as permit:
            return await permit.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._to_release(Caller.of_method(self._runner()), has_block=True).__aexit__(
            kind, error, traceback
        )

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> Coroutine[Any, Any, bool]:
        """Wait for a permit. The arguments and the result are the same as for `Mutex.acquire`."""

        async def acquire(caller: Caller) -> bool:
            with self._taking(caller, has_block=False) as permit:
                return await permit.acquire(blocking, timeout)

        return acquire(Caller.of_method(self._runner()))

    def release(self) -> Coroutine[Any, Any, None]:
        """Release a permit. Raises `LeaseLost` if it was lost while held, and RuntimeError if none was taken
        with `acquire`."""

        async def release(caller: Caller) -> None:
            await self._to_release(caller, has_block=False).release()

        return release(Caller.of_method(self._runner()))


class _Handlers:
    """Runs the handler of `Queue.work` in tasks of the current event loop."""

    def __init__(self, handler: Callable[[Job], Awaitable[object]]) -> None:
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._tasks: dict[Job, asyncio.Task[None]] = {}

    def start(self, job: Job, finish: Finish) -> Callable[[], None]:
        """Called on the client's thread."""
        self._call_soon(self._begin, job, finish)
        return partial(self._call_soon, self._cancel, job)

    def _call_soon(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # the loop is closed, so `work` has been cancelled
            self._loop.call_soon_threadsafe(function, *arguments)

    def _begin(self, job: Job, finish: Finish) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            del self._tasks[job]
            finish(asyncio.CancelledError() if task.cancelled() else task.exception())

        self._tasks[job] = self._loop.create_task(
            run_handler(self._handler, job), context=self._context.copy()
        )
        self._tasks[job].add_done_callback(on_done)

    def _cancel(self, job: Job) -> None:
        if (task := self._tasks.get(job)) is not None and not task.cancelling():
            task.cancel()

    async def close(self) -> None:
        """Cancel the handlers that are left, and give them a moment to clean up."""
        for job in self._tasks:
            self._cancel(job)
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=TIMEOUT_S)


class Queue(QueueHandle):
    """Returned by `Client.queue`. Any number of tasks may share it."""

    @documented_as(job_queue.Queue.put)
    async def put(
        self,
        value: Data,
        *,
        delay: Duration = 0,
        id: str | None = None,
        unique_for: Duration = 0,
        timeout: Duration | None = None,
    ) -> str:
        put = partial(self._queue.put, value, delay=delay, id=id, unique_for=unique_for, timeout=timeout)
        return await _wait(self._client.thread, put)

    @documented_as(job_queue.Queue.length)
    async def length(self, *, timeout: Duration | None = None) -> int:
        return await _wait(self._client.thread, partial(self._queue.length, timeout=timeout))

    @documented_as(job_queue.Queue.status)
    async def status(self, *, timeout: Duration | None = None) -> job_queue.QueueStatus:
        return await _wait(self._client.thread, partial(self._queue.status, timeout=timeout))

    @documented_as(job_queue.Queue.jobs)
    async def jobs(
        self,
        state: JobState | None = None,
        *,
        limit: int = JOBS_LISTED,
        after: str = "",
        timeout: Duration | None = None,
    ) -> list[job_queue.JobInfo]:
        jobs = partial(self._queue.jobs, state, limit=limit, after=after, timeout=timeout)
        return await _wait(self._client.thread, jobs)

    @documented_as(job_queue.Queue.retry)
    async def retry(self, id: str, *, timeout: Duration | None = None) -> bool:
        return await _wait(self._client.thread, partial(self._queue.retry, id, timeout=timeout))

    @documented_as(job_queue.Queue.remove)
    async def remove(self, id: str, *, timeout: Duration | None = None) -> bool:
        return await _wait(self._client.thread, partial(self._queue.remove, id, timeout=timeout))

    @documented_as(job_queue.Queue.work)
    async def work(
        self,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 1,
        max_attempts: int | None = JOB_ATTEMPTS,
        job_timeout: Duration | None = None,
    ) -> None:
        options = WorkOptions.of(concurrency, max_attempts, job_timeout)
        refuse_generator(handler)
        handlers = _Handlers(handler)
        try:
            await _wait(
                self._client.thread,
                partial(self._queue.run_worker, handlers.start, options, self._work_waits),
            )
        finally:
            await handlers.close()

    @documented_as(job_queue.Queue.take)
    def take(self, *, timeout: Duration | None = None) -> _Block[Job]:
        return _Block("take", holds.of_job(self, timeout))


class Watch(WatchHandle):
    """An iterator over events. As a context manager, it waits until a server has created the watch.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone` once all earlier events are delivered. Iteration
    stops when the watch is closed, or when its client is closed during the loop.
    """

    async def __aenter__(self) -> Self:
        self._begin_block()
        try:
            await _wait(self._thread, self._open)
        except BaseException:
            self._end_block()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._end_block()

    def __aiter__(self) -> Self:
        self._begin_loop()
        return self

    async def __anext__(self) -> Event:
        if not self._has_loop:
            self._begin_loop()
        while not self._has_event():
            try:
                await _wait(self._thread, partial(self._fill, takes_events=True))
            except trio.ClosedResourceError, ClientClosed:
                if self._has_ended_on_purpose:
                    raise StopAsyncIteration from None
                raise
        return self._events.popleft()

    async def receive(self, *, timeout: Duration | None = None) -> WatchResponse:
        """Return the next response, which holds the events of one or more complete revisions.

        Raises `WaitTimeout` if none arrives within `timeout` seconds; the watch stays open.
        """
        while not self._has_response():
            await _wait(self._thread, partial(self._fill, timeout))
        return self._responses.popleft()

    def request_progress(self) -> None:
        """Request a progress notification: a response without events that carries the server's revision."""
        self._tell(WatchOnTrio.request_progress)


class Cache(CacheHandle):
    """A read-only mapping of the keys under a prefix, kept current by a watch."""

    def __init__(self, thread: TrioThread, trio_cache: cache.Cache) -> None:
        self._thread = thread
        self._trio_cache = trio_cache

    @property
    def on_trio(self) -> cache.Cache:
        if self._thread.is_inherited:
            raise RuntimeError(FORKED_TEXT)
        return self._trio_cache

    async def wait(self, revision: int, *, timeout: Duration | None = None) -> cache.Snapshot:
        """Wait until the cache reaches `revision`, and return a snapshot. The revision may come from a write
        to any key.

        Raises `WaitTimeout` after `timeout` seconds.
        """
        return await _wait(self._thread, partial(self._trio_cache.wait, revision, timeout=timeout))

    @documented_as(cache.Cache.changes, returns="AsyncIterator")
    def changes(self) -> _Iterator[cache.Snapshot]:
        return _Iterator(self._thread, self.on_trio.changes(), self)


class Registration(RegistrationHandle):
    """The value of a `client.register(…)` block. `key` is the registered key."""

    async def set_value(self, value: Data) -> None:
        """Change the key's value. If the value cannot be stored right now, for example during an outage, it
        is stored as soon as possible. If the server rejects the value, this raises `InvalidRequest` and the
        old value is kept."""
        await _wait(self._thread, partial(self._registration.set_value, value))


class Election(ElectionHandle):
    """A named election. Candidates lead one at a time, in order of arrival."""

    def campaign(
        self, value: Data = b"", *, lease: Lease | None = None, timeout: Duration | None = None
    ) -> _Block[Leadership]:
        """Campaign for leadership. The block runs once the election is won, and leaving it resigns.

        Raises `WaitTimeout` if another candidate still leads after `timeout` seconds.
        """
        return _Block("campaign", holds.of_leadership(self, Leadership, value, lease, timeout))

    @documented_as(election.Election.lead)
    async def lead[T](self, function: Callable[[Leadership], Awaitable[T]], *, value: Data = b"") -> T:
        refuse_generator(function)
        terms = Terms(self._first_election.name, lambda task: self._thread.start(task))
        task = asyncio.current_task()
        assert task is not None
        earlier_cancellations = task.cancelling()
        while True:
            with terms:
                async with self.campaign(value) as leadership:
                    terms.on_elected(leadership)
                    return await function(leadership)
            if (
                task.cancelling() > earlier_cancellations
            ):  # the function's cleanup has swallowed a cancellation
                raise asyncio.CancelledError
            await _wait(self._thread, self._election._pause)

    async def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        return await _wait(self._thread, self._election.leader)

    def observe(self) -> _Iterator[KeyValue]:
        """Iterate over the key and value of each leader, starting with the current one, until the iterator is
        closed or its block ends."""
        return _Iterator(self._thread, self._election.observe(), self)


class Leadership(LeadershipHandle):
    """Leadership of an election. `revision` is a fencing token. `held` is a condition for `Client.txn` that
    is true only while this client leads."""

    async def proclaim(self, value: Data) -> TxnResponse:
        """Publish a new value to observers."""
        return await _wait(self._thread, partial(self._leadership.proclaim, value))

    async def resign(self) -> None:
        """Give up leadership, so that the next candidate can lead."""
        await _wait(self._thread, self._leadership.resign)
