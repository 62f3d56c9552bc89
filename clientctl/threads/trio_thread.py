"""Runs Trio on a background thread, for asyncio programs and blocking programs.

`clientctl.sync` and `clientctl.aio` are built on it, so that there is only one client implementation.

`TrioThread` runs the program's calls as Trio tasks. `HeldContext` does the same for a *block*: a `with`
statement in the program, such as one that holds a lock, whose async context manager has to run on the thread.
"""

import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from contextvars import Context
from functools import partial
from typing import Any

import trio

from clientctl.handles.dropping import Finalizer, unreleasable, warn_of_drop, when_dropped
from clientctl.handles.program_code import this_thread
from clientctl.leases import Lease, log_loss
from clientctl.threads import forks, greenlets, mod_wsgi
from clientctl.threads.promise import Promise
from raftd.shared.tasks import event_loop

FORKED_TEXT = "this was opened before the process was forked, and belongs to the parent: open a new one"


class ThreadEnded(RuntimeError):
    """The thread has been stopped."""


def _start_thread(function: Callable[[], object], context: Context) -> None:
    def run() -> None:
        this_thread.is_client_thread = True
        context.run(function)

    threading.Thread(target=run, name="clientctl", daemon=True).start()


class _SharedRun:
    """One Trio run in a greenlet, shared by all clients, because a thread can host only one run."""

    _current: _SharedRun | None = None

    def __init__(self) -> None:
        greenlets.check_trio()
        self.pid = os.getpid()
        self.users: weakref.WeakSet[TrioThread] = weakref.WeakSet()
        self._started: Future[trio.lowlevel.TrioToken] = Future()
        _start_thread(self._run, Context())
        self.token = self._started.result()

    @classmethod
    def get(cls) -> _SharedRun:
        if cls._current is None or cls._current.pid != os.getpid():
            cls._current = cls()
        return cls._current

    def _run(self) -> None:
        try:
            with ExitStack() as startup_stack:
                startup_stack.enter_context(greenlets.signals_kept())
                trio.run(self._run_forever, startup_stack)
        except BaseException as error:
            _SharedRun._current = None
            if not self._started.done():
                self._started.set_exception(error)
            for user in list(self.users):
                user._on_died(error)
            if not isinstance(error, Exception):
                raise  # the hub passes Ctrl-C and SystemExit on to the main greenlet

    async def _run_forever(self, startup_stack: ExitStack) -> None:
        startup_stack.close()
        self._started.set_result(trio.lowlevel.current_trio_token())
        await trio.sleep_forever()


class TrioThread:
    """A thread that runs Trio until `stop` is called or the process exits. Using it afterwards raises the
    exception that `ended` returns. If the thread dies, so do all pending calls, with its error as the cause.
    With a `clock`, the thread runs without the event loop's fast path."""

    def __init__(
        self,
        context: Context | None = None,
        ended: Callable[[], Exception] = ThreadEnded,
        *,
        clock: trio.abc.Clock | None = None,
    ) -> None:
        forks.forget_parents_threads()
        forks.warn_if_uwsgi_will_fork()
        mod_wsgi.leave_signals_to_apache()
        self._make_ended_error = ended
        self.failure: BaseException | None = None
        """The error that has ended the thread, if any."""
        self._pending_calls: dict[trio.CancelScope, Callable[[Exception], None]] = {}
        """The failure callback of each unfinished call. Whoever removes an entry must report that call's
        result, so that it is reported only once."""
        self._pid = os.getpid()
        self._stopping: trio.Event
        self._nursery: trio.Nursery
        self._call_on_trio: event_loop.CallFromThread
        self._thread_id = 0
        self.over: Promise[None] = Promise()
        """Set once the thread has ended."""
        self._is_closing = False
        self._blocks: set[HeldContext[Any]] = set()
        """The context managers that are being entered, held or exited."""
        self._started: Promise[None] = Promise()
        if greenlets.are_threads_replaced():
            shared = _SharedRun.get()
            shared.users.add(self)
            shared.token.run_sync_soon(partial(trio.lowlevel.spawn_system_task, self._run, context=context))
        else:
            _start_thread(partial(self._run_loop, clock), context or Context())
        self._started.result()

    def _run_loop(self, clock: trio.abc.Clock | None) -> None:
        try:
            if clock is None:
                event_loop.run(self._run)
            else:
                trio.run(self._run, clock=clock)
        except BaseException as error:
            self._on_died(error)

    def _on_died(self, error: BaseException) -> None:
        """Fail everything that is waiting for the thread. Trio may have ended without unwinding its tasks."""
        self.failure = error
        self.over.set(None)
        self._started.set(error if isinstance(error, Exception) else self._ended_error())
        for block in list(self._blocks):
            block.ending.set(None)
        for scope in list(self._pending_calls):
            self._fail_call(scope, self._ended_error())

    def _fail_call(self, scope: trio.CancelScope, error: Exception) -> None:
        if (fail := self._pending_calls.pop(scope, None)) is not None:
            fail(error)

    def _ended_error(self) -> Exception:
        ended = self._make_ended_error()
        if self.failure is not None:
            ended.args = (f"the background thread has failed: {self.failure!r}",)
            ended.__cause__ = self.failure
        return ended

    async def _run(self) -> None:
        self._call_on_trio = event_loop.call_from_thread()
        self._thread_id = threading.get_ident()
        self._stopping = trio.Event()
        async with trio.open_nursery() as self._nursery:
            self._started.set(None)
            try:
                await self._stopping.wait()
            finally:
                for block in self._blocks:
                    block._leaving.set()
            self._nursery.cancel_scope.cancel()
        self.over.set(None)

    @property
    def is_inherited(self) -> bool:
        """True in a forked child, where the thread does not exist and its sockets still belong to the
        parent."""
        return os.getpid() != self._pid

    @property
    def is_gone(self) -> bool:
        """True in a forked child and during interpreter shutdown, where waiting for the thread would hang."""
        return self.is_inherited or sys.is_finalizing()

    @property
    def _is_ending(self) -> bool:
        return self._stopping.is_set() or self._nursery.cancel_scope.cancel_called

    @property
    def is_current(self) -> bool:
        """True on this thread itself, where the garbage collector may run any of the program's finalizers."""
        return threading.get_ident() == self._thread_id and not self.over.is_set

    @property
    def was_closed_on_purpose(self) -> bool:
        """True if its client is closed or closing, and not because of a failure."""
        return self._is_closing and self.failure is None

    def check_open(self) -> None:
        """Raise the exception of `ended` if the thread has ended, or is about to."""
        if self._is_closing or self.over.is_set or self.failure is not None:
            raise self._ended_error()

    def start[T](self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Run an async function as a task. Cancelling the returned future cancels the task."""
        result: Future[T] = Future()
        scope = trio.CancelScope()
        self._spawn(function, scope, partial(_finish, result), partial(_fail, result))

        def cancel_task_if_cancelled(_: Future[T]) -> None:
            if result.cancelled():
                self.call_soon(scope.cancel)

        result.add_done_callback(cancel_task_if_cancelled)
        return result

    def _spawn[T](
        self,
        function: Callable[[], Awaitable[T]],
        scope: trio.CancelScope,
        finish: Callable[[T], None],
        fail: Callable[[Exception], None],
    ) -> None:
        """Run an async function within `scope` as a task, which calls either `finish` or `fail`."""
        if self.is_inherited:
            raise RuntimeError(FORKED_TEXT)

        def give_up() -> None:
            # Fail the call only if it was cancelled, or the thread was stopped on purpose. Otherwise the
            # thread is crashing, and `_on_died` will fail the call with the real error.
            if scope.cancel_called or self._stopping.is_set():
                self._fail_call(scope, self._ended_error())

        async def run() -> None:
            try:
                with scope:
                    finish(await function())
                    self._pending_calls.pop(scope, None)
            except Exception as error:
                self._fail_call(scope, self._error_for_caller(error))
            finally:
                if scope in self._pending_calls:
                    give_up()

        def begin() -> None:
            try:
                self._nursery.start_soon(run)
            except RuntimeError:  # the thread is shutting down
                give_up()

        # Register the call before checking that the thread is alive. If it dies in between, `_on_died` then
        # finds the call.
        self._pending_calls[scope] = fail
        if not (self.over.is_set or sys.is_finalizing()):
            try:
                self._call_on_trio(begin)
                return
            except trio.RunFinishedError:
                pass  # the thread has ended since the check
        self._pending_calls.pop(scope, None)
        raise self._ended_error()

    def _error_for_caller(self, error: Exception) -> Exception:
        return (
            self._ended_error() if self._is_closing and isinstance(error, trio.ClosedResourceError) else error
        )

    async def begin_closing(self, closing: HeldContext[Any]) -> None:
        """Prepare to close the client, whose own block is `closing`.

        This cancels the blocks that are still being entered. It then waits until they, and any others that
        are exiting, have cleaned up. From now on, a task that finds a resource closed fails with the error
        that `ended` returns.
        """
        self._is_closing = True
        entering_or_left = [block for block in self._blocks if block.is_left or not block.value.is_set]
        for block in entering_or_left:
            block._end()
        exiting = [block for block in self._blocks if block._leaving.is_set() and block is not closing]
        for block in exiting:
            await block._exited.wait()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule a call on the thread. Does nothing once the thread has ended, or in a forked child."""
        if not self.is_gone:
            with suppress(trio.RunFinishedError):
                self._call_on_trio(function)

    def wait[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run an async function and return its result. Ctrl-C cancels it."""
        if self.is_current and not self.is_inherited:
            raise RuntimeError("a finalizer cannot make a blocking call on the client's own thread")
        # Use a plain lock: a future's condition variable would slow a blocking get by several percent.
        result_lock = threading.Lock()
        result_lock.acquire()
        results: list[T | Exception] = []

        def finish(result: T | Exception) -> None:
            results.append(result)
            result_lock.release()

        scope = trio.CancelScope()
        try:
            self._spawn(function, scope, finish=finish, fail=finish)
            result_lock.acquire()
        except BaseException:
            self.call_soon(scope.cancel)
            raise
        result = results.pop()
        if isinstance(result, Exception):
            try:
                raise result
            finally:
                del result  # otherwise its traceback would keep the caller's client alive in a cycle
        return result

    def stop_soon(self) -> None:
        """Ask the thread and all its tasks to stop, without waiting. Safe to call from any thread, including
        this one."""
        self.call_soon(lambda: self._stopping.set())

    def stop(self) -> None:
        """Stop the thread and all its tasks, and wait for them unless this is the thread. Idempotent."""
        self.stop_soon()
        if not (self.is_gone or self.is_current):
            self.over.result()


class HeldContext[T]:
    """Enters an async context manager in a task on the thread, and holds it from `enter` until `leave` or
    `abandon`.

    The context manager may cancel its block, as a lost lease does. It then normally exits at once. With
    `waits_for_leave`, it does not clean up until the program has left its own `with` statement. This object
    keeps a reference to `client`, because the client would be closed if it were garbage collected.
    """

    def __init__(
        self,
        thread: TrioThread,
        manager: Callable[[], AbstractAsyncContextManager[T]],
        *,
        waits_for_leave: bool = False,
        client: object = None,
    ) -> None:
        self.thread = thread
        self._manager = manager
        self._client = client
        self._waits_for_leave = waits_for_leave
        self._scope = trio.CancelScope()
        self._leaving, self._exited = trio.Event(), trio.Event()
        self._is_left = False
        self._finalizer: Finalizer | None = None
        self.orphan = ""
        """A description of what is held. It is set only if the program drops its handle without leaving."""
        self.value: Promise[T] = Promise()
        """The value that the context manager returned on entry."""
        self.ending: Promise[None] = Promise()
        """Set when the block on the thread ends, before the context manager exits."""
        self.over: Promise[None] = Promise()
        """Set once the context manager has exited."""

    def enter(self) -> Promise[T]:
        """Start entering the context manager. A caller that is interrupted afterwards must call `abandon`."""
        self.thread._spawn(self._hold, self._scope, self.over.set, self._fail)
        return self.value

    @property
    def is_left(self) -> bool:
        """True once the caller has left, and always in a forked child, where nothing keeps it alive."""
        return self._is_left or self.thread.is_inherited

    @property
    def is_over(self) -> bool:
        """True once the caller has left, or the block has been cancelled."""
        return self.is_left or self.ending.is_set

    def _fail(self, error: Exception) -> None:
        if self.orphan:
            log_loss(self.orphan, error)
        self.over.set(error if self.value.is_set else None)
        self.value.set(error)

    async def _hold(self) -> None:
        self.thread._blocks.add(self)
        try:
            async with self._manager() as value:
                self.value.set(value)
                await self._wait_until_left()
        finally:
            self.thread._blocks.remove(self)
            self._exited.set()

    async def _wait_until_left(self) -> None:
        try:
            await self._leaving.wait()
        finally:
            self.ending.set(None)
            if self._waits_for_leave and not (self.orphan or self.thread._is_ending):
                with trio.CancelScope(shield=True):
                    await self._leaving.wait()

    def leave(self) -> Promise[None]:
        """Exit the context manager, and return a promise of its completion. Does nothing in a forked child.
        The promise is already set wherever waiting for it would hang."""
        self._is_left = True
        self.thread.call_soon(self._leaving.set)
        self._detach()
        if self.thread.is_gone or self.thread.is_current:
            done: Promise[None] = Promise()
            done.set(None)
            return done
        return self.over

    def abandon(self) -> None:
        """Cancel the entry if it is still in progress, and otherwise exit. Does not wait."""
        self._is_left = True
        self.thread.call_soon(self._end)
        self._detach()

    def abandon_with(self, handle: object) -> None:
        """Call `abandon` if `handle` is garbage collected before `leave`."""
        self._finalizer = when_dropped(handle, self.abandon)

    def outlive(self, handle: object, what: str) -> None:
        """If `handle` is garbage collected before `leave`, keep holding `what`, and warn about it. This
        replaces an earlier `abandon_with`."""
        self._detach()
        self._finalizer = when_dropped(handle, partial(self._on_dropped, what))

    def _on_dropped(self, what: str) -> None:
        self.orphan = what
        if self.is_over:
            self.abandon()  # the block is already cancelled, and was only waiting for the program to leave
        elif not (self.thread.over.is_set or _lease_of(self.value.result()).has_ended):
            warn_of_drop(unreleasable(what))

    def _detach(self) -> None:
        if self._finalizer is not None:
            self._finalizer.detach()

    def _end(self) -> None:
        if not self.value.is_set:
            self._scope.cancel()
        self._leaving.set()


def _lease_of(held: Any) -> Lease:
    """Return the lease of a lock, a leadership or a job, or a lease itself."""
    return held if isinstance(held, Lease) else held.lease


def _finish[T](result: Future[T], value: T) -> None:
    """Set a future's result, unless it was cancelled."""
    if result.set_running_or_notify_cancel():
        result.set_result(value)


def _fail[T](result: Future[T], error: Exception) -> None:
    if result.set_running_or_notify_cancel():
        result.set_exception(error)
