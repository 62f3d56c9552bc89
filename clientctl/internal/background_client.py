"""The Trio client on a thread of its own, as `clientctl.sync` and `clientctl.aio` run it.

A forked child has no such thread, and must not use its parent's sockets or session. So there the first use
starts another client.
"""

import inspect
import os
import threading
import warnings
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial, wraps
from typing import Any, Generic, TypeVar

from clientctl.client import Client
from clientctl.errors import ClientClosed
from raftd.shared.tasks.trio_thread import Entered, TrioThread

_T = TypeVar("_T")
_F = TypeVar("_F", bound=Callable[..., Any])

_closed = partial(ClientClosed, "this client is closed")


class PerProcess(Generic[_T]):
    """A value that is made now, and again on first use in each forked child."""

    def __init__(self, make: Callable[[], _T]) -> None:
        self._make = make
        self._values = {os.getpid(): make()}
        # A child gets a lock of its own: another thread may hold the parent's during the fork.
        self._locks: dict[int, threading.Lock] = {}

    def get(self) -> _T:
        pid = os.getpid()
        if pid not in self._values:
            with self._locks.setdefault(pid, threading.Lock()):
                if pid not in self._values:
                    self._values[pid] = self._make()
        return self._values[pid]

    def peek(self) -> _T | None:
        """Return this process's value, if it has one."""
        return self._values.get(os.getpid())


class _Running:
    def __init__(self, make: Callable[[], Client]) -> None:
        self.thread = TrioThread(ended=_closed)
        self.entered = Entered(self.thread, make)
        self.entered.over.add_done_callback(lambda _: self.thread.stop_soon())


class Background:
    """Runs a client until `close`, or until `owner` is garbage collected."""

    def __init__(self, owner: object, make: Callable[[], Client]) -> None:
        self._running = PerProcess(partial(_Running, make))
        self._finalizer = weakref.finalize(owner, self._close_dropped)
        self._finalizer.atexit = False

    def _own(self) -> _Running:
        if not self._finalizer.alive:
            raise _closed()
        return self._running.get()

    @property
    def thread(self) -> TrioThread:
        return self._own().thread

    @property
    def opened(self) -> Future[Client]:
        """The client, as soon as it runs; that takes no server."""
        return self._own().entered.value

    def close(self) -> None:
        """End this process's client and its thread. Blocks; idempotent."""
        self._finalizer.detach()
        if (running := self._running.peek()) is not None:
            try:
                running.entered.leave().result()
            finally:
                running.thread.stop()

    def _close_dropped(self) -> None:
        """Must not block: the garbage collector may run on any thread, including the client's own."""
        if (running := self._running.peek()) is not None:
            running.entered.leave()
            warnings.warn("unclosed clientctl client: close it, or use `with`", ResourceWarning, stacklevel=1)


def documented_as(method: Callable[..., Any], returns: str = "") -> Callable[[_F], _F]:
    """Give a wrapper the name, the arguments and the documentation of the Trio client's method."""

    def document(wrapper: _F) -> _F:
        signature = inspect.signature(method)
        wraps(method, assigned=("__name__", "__qualname__", "__doc__"))(wrapper)
        if returns:
            signature = signature.replace(return_annotation=returns)
        vars(wrapper)["__signature__"] = signature
        return wrapper

    return document


def with_arguments(introduction: str | None) -> str:
    """Return the docstring of a client: `introduction`, then the arguments and guarantees that all share."""
    _, _, shared = (inspect.getdoc(Client) or "").partition("\n\n")
    return f"{inspect.cleandoc(introduction or '')}\n\n{shared}"
