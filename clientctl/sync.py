"""The blocking client, for programs without an event loop. It has the same methods and arguments as
`clientctl.client.Client`.

    from clientctl.sync import Client

    with Client(["127.0.0.1:2379"]) as client:
        client.put("a", "1")
        with client.lock("backup"):
            ...
        with client.watch("jobs/", prefix=True) as events:
            for event in events:
                ...

Threads may share a client. Ctrl-C cancels the current operation. A lost lease cannot interrupt blocking code:
leaving the block raises `LeaseLost`, and `lost` can be polled before that.
"""

import contextvars
import math
import threading
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from typing import Any, Concatenate, Self, overload

import trio

from clientctl import cache, election, job_queue
from clientctl import client as trio_client
from clientctl.arguments.configured_client import arguments_of
from clientctl.arguments.durations import Duration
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
from clientctl.errors import ClientClosed, KeyValueError, WaitTimeout
from clientctl.handles.blocks import Deferred, OpenBlocks, is_with_statement
from clientctl.handles.decorators import Guard, finished, refuse_async, refuse_generator
from clientctl.handles.waits import Reader
from clientctl.job_queue import Job
from clientctl.recipes.callers import Caller
from clientctl.recipes.leading import Terms
from clientctl.recipes.update import Update
from clientctl.requests import Consistency, Data, Operation, txn_request
from clientctl.semaphore import BaseSemaphore
from clientctl.threads import holds
from clientctl.threads.background_client import Background, PerProcess, documented_as, with_arguments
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
from clientctl.threads.trio_thread import HeldContext, TrioThread
from clientctl.tls import Tls
from clientctl.watch import Watch as WatchOnTrio
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, TxnResponse, WatchResponse
lazy from clientctl.recipes.queue.inspection import JobState
lazy from clientctl.recipes.queue.worker import WorkOptions, start_on_thread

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


def _wrap_call[R, **P](
    method: Callable[Concatenate[trio_client.Client, P], Awaitable[R]],
) -> Callable[Concatenate[Client, P], R]:
    """Wrap a method of the Trio client as a blocking method."""

    @documented_as(method)
    def wait(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return client.thread.wait(partial(method, client.on_trio, *args, **kwargs))

    return wait


def _wrap_iterator[R, **P](
    method: Callable[Concatenate[trio_client.Client, P], Reader[R]],
) -> Callable[Concatenate[Client, P], _Iterator[R]]:
    """Wrap a method of the Trio client that returns an async iterator."""

    @documented_as(method, returns="Iterator")
    def iterate(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> _Iterator[R]:
        return _Iterator(client.thread, method(client.on_trio, *args, **kwargs), client)

    return iterate


def _wrap_watch[**P](
    method: Callable[Concatenate[trio_client.Client, P], WatchOnTrio],
) -> Callable[Concatenate[Client, P], Watch]:
    @documented_as(method, returns="Watch")
    def watch(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> Watch:
        read_filters(kwargs)
        return Watch(client.thread, partial(method, client.on_trio, *args, **kwargs), client)

    return watch


class _Iterator[R](IteratorHandle[R], Generator[R]):
    """A blocking iterator. Unlike a generator, it survives an interrupted or failed step."""

    def send(self, value: None) -> R:
        while not self._is_closed:
            if not self._items:
                try:
                    with self._step():
                        self._thread.wait(self._fill)
                except StopAsyncIteration:
                    break
            try:
                # Take the item in the very last step. Otherwise Ctrl-C could lose it.
                return self._items.popleft()
            except IndexError:  # another thread was first
                continue
        raise StopIteration

    def throw(self, error: Any, *_: Any) -> R:
        self.close()
        raise error


def _as_async[T](function: Callable[[], T]) -> Callable[[], Awaitable[T]]:
    """Return an async function that calls `function`."""

    async def call() -> T:
        return function()

    return call


def _enter[T](context: HeldContext[T], handle: object, what: str, *, is_statement: bool) -> T:
    """Enter `context` for `handle`, and return its value. If this raises, the caller must abandon the
    context. `is_statement` is True if the program is in a `with` statement, as opposed to a call such as
    `acquire`."""
    context.abandon_with(handle)  # Ctrl-C can keep a `with` statement from calling `__exit__`
    value = context.enter().result()
    if not is_statement:
        context.outlive(handle, what)
    return value


def _leave[T](context: HeldContext[T], *, has_failed: bool = False) -> None:
    """Exit a context manager. If its block has failed, that error takes precedence."""
    try:
        context.leave().result()
    except KeyValueError, ClientClosed:
        if not has_failed:
            raise
    except BaseException:
        context.abandon()
        raise


class _Block[T](Deferred[holds.Hold[T]], Guard):
    """Holds a lease, a leadership, a registration or a job while its block runs."""

    def __enter__(self) -> T:
        self._begin()
        hold = self._source
        context = None
        try:
            context = self._context = hold.new_context()
            on_trio = _enter(context, self, hold.what, is_statement=is_with_statement())
            self._value, _ = hold.value_of(on_trio, context)
            return self._value
        except BaseException:
            if context is not None:
                context.abandon()
            self._end()
            raise

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, *_: object) -> None:
        try:
            self._source.on_exit(self._value, error)
            _leave(self._context, has_failed=kind is not None)
        except BaseException:
            self._context.abandon()
            raise
        finally:
            self._end()


class Client:
    """A blocking client for proxyd, raftd nodes or etcd. Use it in a `with` block, or `close` it. Any number
    of threads may share it, and it is closed when the last of their blocks ends. A forked child reconnects
    automatically, but does not inherit the parent's leases, locks and watches."""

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
        make_trio_client = partial(
            trio_client.Client,
            endpoints,
            timeout=timeout,
            dial_timeout=dial_timeout,
            tls=tls,
            user=user,
            password=password,
            plaintext_networks=plaintext_networks,
        )
        self._blocks = OpenBlocks()
        self._background = Background(self, make_trio_client)
        try:
            self.endpoints = self.on_trio.endpoints
        except BaseException:
            self.close()
            raise

    def __repr__(self) -> str:
        return f"clientctl.sync.Client({list(self.endpoints)})"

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
        return self._background.thread

    @property
    def on_trio(self) -> trio_client.Client:
        """The underlying Trio client.

        :meta private:
        """
        return self._background.client

    def close(self) -> None:
        """Close the client, failing any operations that other threads are waiting for. Idempotent.

        A lock that is still held is not released, because its holder may still be working: it becomes `lost`
        immediately, and expires after its `ttl`.
        """
        self._background.close()

    def __enter__(self) -> Self:
        self._background.check_open()
        self._blocks.begin()
        return self

    def __exit__(self, *_: object) -> None:
        if self._blocks.end():
            self.close()

    put = _wrap_call(trio_client.Client.put)
    get = _wrap_call(trio_client.Client.get)
    get_dict = _wrap_call(trio_client.Client.get_dict)
    delete = _wrap_call(trio_client.Client.delete)
    get_pages = _wrap_iterator(trio_client.Client.get_pages)
    every = _wrap_iterator(trio_client.Client.every)
    watch = _wrap_watch(trio_client.Client.watch)
    compact = _wrap_call(trio_client.Client.compact)

    @overload
    def get_value(
        self, key: Data, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | None: ...

    @overload
    def get_value[T](
        self, key: Data, default: T, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | T: ...

    @documented_as(trio_client.Client.get_value)
    def get_value(self, key: Data, default: object = None, **options: Any) -> object:
        return self.thread.wait(partial(self.on_trio.get_value, key, default, **options))

    @documented_as(trio_client.Client.txn)
    def txn(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[Operation] = (),
        failure: Iterable[Operation] = (),
        *,
        timeout: Duration | None = None,
    ) -> TxnResponse:
        # Built here, because a generator among the arguments must not run on the client's thread.
        return self.execute_txn(txn_request(compare, success, failure), timeout=timeout)

    @documented_as(trio_client.Client.update)
    def update(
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
                value = function(thread.wait(update.read))
                if thread.wait(partial(update.write, value)):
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
        return Semaphore(name_of(name), limit, new_permit, threading.get_ident)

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
    def lead[T](
        self,
        name: Data,
        function: Callable[[Leadership], T],
        *,
        value: Data = b"",
        ttl: Duration = LEAD_TTL_S,
    ) -> T:
        return self.election(name, ttl=ttl).lead(function, value=value)

    def cache(self, prefix: Data, *, stale_after: Duration = STALE_AFTER_S) -> Cache:
        """Return a read-only mapping of the keys under `prefix`, kept current until it is closed or
        garbage collected, or its `with` block ends.

        It survives failovers, compactions and restores. `wait(revision)` waits until it reflects a write.
        `is_stale` is true if no server has confirmed its contents in the last `stale_after` seconds.
        """
        return Cache(self, prefix, stale_after)

    def election(self, name: Data, *, ttl: Duration = ELECTION_TTL_S) -> Election:
        """Return the election `name`: `with client.election("name").campaign("me"):`."""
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


class Mutex(MutexHandle, Guard):
    """Returned by `Client.lock`, and used like a `threading.Lock`: in a `with` block, or with `acquire` and
    `release`, any number of times. Only one of the threads that share it can hold it at a time. It is not
    reentrant."""

    def __enter__(self) -> Lock:
        return self._begin_block(is_statement=is_with_statement())

    def _begin_block(self, *, is_statement: bool) -> Lock:
        context = self._new_context(self._timeout_s)
        try:
            on_trio = _enter(context, self, self._description, is_statement=is_statement)
            return self._record_acquisition(context, on_trio)
        except BaseException:
            context.abandon()
            raise

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._acquisition is not None, "it was entered"
        _leave(self._acquisition.context, has_failed=kind is not None)

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Wait for the lock and return True, or return False if it is still held by someone else after
        `timeout`, which defaults to the one passed to `Client.lock`. With `blocking=False`, do not wait."""
        context = self._new_context(self._wait_s(blocking, timeout))
        try:
            with self._recording_attempt(self._caller(threading.get_ident())):
                on_trio = _enter(context, self, self._description, is_statement=False)
                self._record_acquisition(context, on_trio)
            return True
        except WaitTimeout:
            context.abandon()
            return False
        except BaseException:
            context.abandon()
            raise

    def release(self) -> None:
        """Release the lock. Raises `LeaseLost` if it was lost while held, and RuntimeError if it has not been
        acquired."""
        # The thread does not identify the caller, because a thread pool reuses threads for different callers.
        self._check_release(self._caller(None))
        _leave(self._context_to_release())


class Semaphore(BaseSemaphore[Lease, Mutex], Guard):
    """Returned by `Client.semaphore`. Use it in `with`, or call `acquire` and `release`. Threads that share
    it should each call `new_permit`; otherwise it has to infer from the call stack which permit a call refers
    to."""

    def __enter__(self) -> Lock:
        with self._taking(Caller.of_method(self._runner()), has_block=True) as permit:
            return permit._begin_block(is_statement=is_with_statement())

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._to_release(Caller.of_method(self._runner()), has_block=True).__exit__(kind)

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Wait for a permit. The arguments and the result are the same as for `Mutex.acquire`."""
        with self._taking(Caller.of_method(self._runner()), has_block=False) as permit:
            return permit.acquire(blocking, timeout)

    def release(self) -> None:
        """Release a permit. Raises `LeaseLost` if it was lost while held, and RuntimeError if none was taken
        with `acquire`."""
        self._to_release(Caller.of_method(self._runner()), has_block=False).release()


class Queue(QueueHandle):
    """Returned by `Client.queue`. Any number of threads may share it."""

    @documented_as(job_queue.Queue.put)
    def put(
        self,
        value: Data,
        *,
        delay: Duration = 0,
        id: str | None = None,
        unique_for: Duration = 0,
        timeout: Duration | None = None,
    ) -> str:
        put = partial(self._queue.put, value, delay=delay, id=id, unique_for=unique_for, timeout=timeout)
        return self._client.thread.wait(put)

    @documented_as(job_queue.Queue.length)
    def length(self, *, timeout: Duration | None = None) -> int:
        return self._client.thread.wait(partial(self._queue.length, timeout=timeout))

    @documented_as(job_queue.Queue.status)
    def status(self, *, timeout: Duration | None = None) -> job_queue.QueueStatus:
        return self._client.thread.wait(partial(self._queue.status, timeout=timeout))

    @documented_as(job_queue.Queue.jobs)
    def jobs(
        self,
        state: JobState | None = None,
        *,
        limit: int = JOBS_LISTED,
        after: str = "",
        timeout: Duration | None = None,
    ) -> list[job_queue.JobInfo]:
        jobs = partial(self._queue.jobs, state, limit=limit, after=after, timeout=timeout)
        return self._client.thread.wait(jobs)

    @documented_as(job_queue.Queue.retry)
    def retry(self, id: str, *, timeout: Duration | None = None) -> bool:
        return self._client.thread.wait(partial(self._queue.retry, id, timeout=timeout))

    @documented_as(job_queue.Queue.remove)
    def remove(self, id: str, *, timeout: Duration | None = None) -> bool:
        return self._client.thread.wait(partial(self._queue.remove, id, timeout=timeout))

    @documented_as(job_queue.Queue.work)
    def work(
        self,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        max_attempts: int | None = JOB_ATTEMPTS,
        job_timeout: Duration | None = None,
    ) -> None:
        options = WorkOptions.of(concurrency, max_attempts, job_timeout)
        refuse_async(handler)
        refuse_generator(handler)
        context = contextvars.copy_context()

        def handle(job: Job) -> None:
            finished(handler, context.copy().run(handler, job))

        start = partial(start_on_thread, handle)
        self._client.thread.wait(partial(self._queue.run_worker, start, options, self._work_waits))

    @documented_as(job_queue.Queue.take)
    def take(self, *, timeout: Duration | None = None) -> _Block[Job]:
        return _Block("take", holds.of_job(self, timeout))


class Watch(WatchHandle):
    """An iterator over events. It runs until it is closed or garbage collected, or its `with` block ends.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone` once all earlier events are delivered. Iteration
    stops when the watch is closed, or when its client is closed during the loop.
    """

    def __init__(
        self, thread: TrioThread, make: Callable[[], WatchOnTrio], client: Client | None = None
    ) -> None:
        super().__init__(thread, make, client)
        try:
            thread.wait(self._start)
        except BaseException:  # including Ctrl-C: the caller gets no object that it could close
            self.close()
            raise

    async def _start(self) -> None:
        self._on_trio()  # bad arguments raise here
        with suppress(KeyValueError):  # entering or reading the watch raises the error again
            await self._open()

    def __enter__(self) -> Self:
        self._begin_block()
        try:
            self._thread.wait(self._open)
            return self
        except BaseException:
            self._end_block()
            raise

    def __exit__(self, *_: object) -> None:
        self._end_block()

    def __iter__(self) -> Self:
        self._begin_loop()
        return self

    def __next__(self) -> Event:
        if not self._has_loop:
            self._begin_loop()
        while True:
            if self._has_event():
                try:
                    return self._events.popleft()
                except IndexError:  # another thread was first
                    continue
            try:
                self._thread.wait(partial(self._fill, takes_events=True))
            except trio.ClosedResourceError, ClientClosed:
                if self._has_ended_on_purpose:
                    raise StopIteration from None
                raise

    def receive(self, *, timeout: Duration | None = None) -> WatchResponse:
        """Return the next response, which holds the events of one or more complete revisions.

        Raises `WaitTimeout` if none arrives within `timeout` seconds; the watch stays open.
        """
        while True:
            if self._has_response():
                try:
                    return self._responses.popleft()
                except IndexError:  # another thread was first
                    continue
            self._thread.wait(partial(self._fill, timeout))

    def request_progress(self) -> None:
        """Request a progress notification: a response without events that carries the server's revision."""
        self._thread.wait(_as_async(lambda: self._on_trio().request_progress()))


class Cache(CacheHandle):
    """A read-only mapping of the keys under a prefix, kept current by a watch. A forked child reloads the
    prefix on first use; if no server answers, it starts from its parent's values."""

    def __init__(self, client: Client, prefix: Data, stale_after: Duration) -> None:
        self._client = client
        self._latest: cache.Cache | None = None
        """In a forked child, this is the parent's cache until the child has created its own."""
        self._is_closed = False
        self._blocks = OpenBlocks()
        # A strong reference would be a cycle, and a dropped cache would run until the next collection.
        self._context = PerProcess(partial(Cache._start, weakref.ref(self), prefix, stale_after))

    @staticmethod
    def _start(
        reference: weakref.ref[Cache], prefix: Data, stale_after: Duration
    ) -> HeldContext[cache.Cache]:
        """Create and load this process's cache. Return the context that keeps it current."""
        handle = reference()
        assert handle is not None, "only its own methods call this"
        trio_side, parent_cache = handle._client.on_trio, handle._latest

        def make() -> cache.Cache:
            new_cache = trio_side.cache(prefix, stale_after=stale_after)
            new_cache.fallback = None if parent_cache is None else parent_cache.snapshot()
            return new_cache

        context = HeldContext(handle._client.thread, make)
        try:
            context.abandon_with(handle)
            handle._latest = context.enter().result()
        except BaseException:
            context.abandon()
            raise
        return context

    def __enter__(self) -> Self:
        if self._is_closed:
            raise ClientClosed(cache.CLOSED_TEXT)
        self._client.thread.check_open()
        self._blocks.begin()
        return self

    def __exit__(self, *_: object) -> None:
        if self._blocks.end():
            self.close()

    @property
    def on_trio(self) -> cache.Cache:
        if not self._is_closed:
            self._context.get()  # in a forked child, the first call creates the child's own cache
        assert self._latest is not None
        return self._latest

    def wait(self, revision: int, *, timeout: Duration | None = None) -> cache.Snapshot:
        """Wait until the cache reaches `revision`, and return a snapshot. The revision may come from a write
        to any key.

        Raises `WaitTimeout` after `timeout` seconds.
        """
        return self._client.thread.wait(partial(self.on_trio.wait, revision, timeout=timeout))

    @documented_as(cache.Cache.changes, returns="Iterator")
    def changes(self) -> _Iterator[cache.Snapshot]:
        return _Iterator(self._client.thread, self.on_trio.changes(), self)

    def close(self) -> None:
        """Stop updating the cache, which stays readable. Leaving the `with` block does the same."""
        self._is_closed = True
        if (context := self._context.peek()) is not None:
            with suppress(ClientClosed):
                context.leave().result()


class Registration(RegistrationHandle):
    """The value of a `client.register(…)` block. `key` is the registered key."""

    def set_value(self, value: Data) -> None:
        """Change the key's value. If the value cannot be stored right now, for example during an outage, it
        is stored as soon as possible. If the server rejects the value, this raises `InvalidRequest` and the
        old value is kept."""
        self._thread.wait(partial(self._registration.set_value, value))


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
    def lead[T](self, function: Callable[[Leadership], T], *, value: Data = b"") -> T:
        refuse_async(function)
        refuse_generator(function)
        terms = Terms(self._first_election.name, lambda task: self._thread.start(task))
        while True:
            with terms, self.campaign(value) as leadership:
                terms.on_elected(leadership)
                return finished(function, function(leadership))
            self._thread.wait(self._election._pause)

    def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        return self._thread.wait(self._election.leader)

    def observe(self) -> _Iterator[KeyValue]:
        """Iterate over the key and value of each leader, starting with the current one, until the iterator is
        closed or its block ends."""
        return _Iterator(self._thread, self._election.observe(), self)


class Leadership(LeadershipHandle):
    """Leadership of an election. `revision` is a fencing token. `held` is a condition for `Client.txn` that
    is true only while this client leads."""

    def proclaim(self, value: Data) -> TxnResponse:
        """Publish a new value to observers."""
        return self._thread.wait(partial(self._leadership.proclaim, value))

    def resign(self) -> None:
        """Give up leadership, so that the next candidate can lead."""
        self._thread.wait(self._leadership.resign)
