"""Thread-safe handles to the Trio client's iterators and watches, for `clientctl.sync` and `clientctl.aio`.

The client's thread puts each result into a buffer, and the caller takes it from there. So a result that
arrives while its caller is being cancelled or interrupted goes to the next call.
"""

import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.connection.subscription import WATCH_CLOSED
from clientctl.errors import WaitTimeout
from clientctl.handles.blocks import OpenBlocks
from clientctl.handles.dropping import token_of
from clientctl.handles.waits import Closable, Reader
from clientctl.schedule import Schedule
from clientctl.threads.trio_thread import TrioThread
from clientctl.watch import Watch
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchResponse


class IteratorHandle[T](Closable):
    """A handle to an async iterator. It references `owner`, to keep the client from being garbage
    collected."""

    def __init__(self, thread: TrioThread, iterator: Reader[T], owner: object) -> None:
        super().__init__()
        self._thread = thread
        self._iterator = iterator
        self._owner = owner
        self._items: deque[T] = deque()
        self._fill_lock = trio.Lock()  # a cancelled step may still be running
        self._steps: list[None] = []
        """One item for each running step."""
        self._finalize = weakref.finalize(token_of(self), _clean_up, thread, iterator, self._items)

    def __repr__(self) -> str:
        return repr(self._iterator)

    def close(self) -> None:
        """End the iteration. A loop that is waiting ends too. Any thread or a signal handler may call it."""
        self._is_closed = True
        if not self._steps:
            self._finalize.detach()
        self._thread.call_soon(self._iterator.close)
        self._discard_if_closed()

    @contextmanager
    def _step(self) -> Iterator[None]:
        """Mark a step of the iteration as running. Items are not discarded while a step runs, so a step that
        `close` overtakes still returns an item that arrives, such as a tick that was already claimed."""
        try:
            try:
                self._steps.append(None)
                yield
            finally:
                with suppress(IndexError):
                    self._steps.pop()
        except BaseException:
            self._discard_if_closed()
            raise

    async def _fill(self) -> None:
        async with self._fill_lock:
            if not self._items:
                self._items.append(await anext(self._iterator))
                self._discard_if_closed()

    def _discard_if_closed(self) -> None:
        if self._is_closed and not self._steps:
            _discard(self._iterator, self._items)


def _clean_up[T](thread: TrioThread, iterator: Reader[T], unread: deque[T]) -> None:
    thread.call_soon(iterator.close)
    _discard(iterator, unread)


def _discard(iterator: object, unread: deque[Any]) -> None:
    if isinstance(iterator, Schedule):
        iterator.warn_of(unread)


def read_filters(arguments: dict[str, Any]) -> None:
    """Iterate over a watch's `filters` on the caller's thread, because they may be a generator."""
    if "filters" in arguments:
        arguments["filters"] = list(arguments["filters"])


class WatchHandle:
    """A handle to a watch. It references `client`, to keep the client from being garbage collected. Only the
    handle references the Trio watch, which therefore ends if the handle is dropped."""

    def __init__(self, thread: TrioThread, make: Callable[[], Watch], client: object = None) -> None:
        self._thread = thread
        self._make_watch = make
        self._client = client
        self._watch: Watch | None = None
        self._responses: deque[WatchResponse] = deque()
        self._events: deque[Event] = deque()
        self._fill_lock = trio.Lock()  # a cancelled read may still be running
        self._blocks = OpenBlocks()
        self._is_closed = self._has_loop = False

    def __repr__(self) -> str:
        return "<Watch, starting>" if self._watch is None else repr(self._watch)

    def close(self) -> None:
        """Cancel the watch and discard unread events."""
        self._is_closed = True
        self._tell(Watch.close)

    def _tell(self, method: Callable[[Watch], None]) -> None:
        """Call a method of the Trio watch without waiting."""

        def call() -> None:
            try:
                watch = self._on_trio()
            except Exception:  # raising here would end the thread; the next read raises the same error
                return
            method(watch)

        self._thread.call_soon(call)

    def _on_trio(self) -> Watch:
        """Return the Trio watch, creating it on first use. Must run on the client's thread."""
        if self._watch is None:
            self._watch = self._make_watch()
        return self._watch

    def _begin_block(self) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError(WATCH_CLOSED)
        self._blocks.begin()

    def _end_block(self) -> None:
        if self._blocks.end():
            self.close()

    def _begin_loop(self) -> None:
        """Raise `ClientClosed` if the client was closed while this watch was open. Only a loop that is
        running at that time ends quietly."""
        if not self._is_closed:
            self._thread.check_open()
        self._has_loop = True

    @property
    def _has_ended_on_purpose(self) -> bool:
        """True if the watch or its client was closed, as opposed to a failure of the client."""
        return self._is_closed or self._thread.was_closed_on_purpose

    async def _open(self) -> None:
        await self._on_trio().subscription.until_created()

    async def _fill(self, timeout: Duration | None = None, *, takes_events: bool = False) -> None:
        """Wait until a response is buffered. With `takes_events`, unread events of a response also
        suffice."""
        timeout_s = timeout_of(timeout)
        deadline = trio.current_time() + timeout_s
        try:
            self._fill_lock.acquire_nowait()
        except trio.WouldBlock:
            with trio.move_on_at(deadline) as waiting:
                await self._fill_lock.acquire()
            if waiting.cancelled_caught:
                raise WaitTimeout.of("an event", timeout_s) from None
        try:
            if self._is_closed:
                raise trio.ClosedResourceError(WATCH_CLOSED)
            if not (self._responses or (takes_events and self._events)):
                left_s = max(0.0, deadline - trio.current_time())
                self._responses.extend(await self._on_trio().receive_all(timeout=left_s))
        except WaitTimeout:
            raise WaitTimeout.of("an event", timeout_s) from None
        finally:
            self._fill_lock.release()

    def _has_response(self) -> bool:
        return bool(self._responses) and not self._is_closed

    def _has_event(self) -> bool:
        while self._responses and not self._events:
            with suppress(IndexError):  # another thread was first
                self._events.extend(self._responses.popleft().events)
        return bool(self._events) and not self._is_closed
