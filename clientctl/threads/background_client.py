"""Runs the Trio client on a background thread, for `clientctl.sync` and `clientctl.aio`.

A forked child does not inherit the thread, and must not use its parent's sockets or session, so it starts a
new client on first use.
"""

import inspect
import logging
import os
import threading
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial, wraps
from typing import Any

from clientctl.client import Client
from clientctl.errors import ClientClosed
from clientctl.handles.dropping import token_of
from clientctl.handles.program_code import log, warn
from clientctl.threads import mod_wsgi
from clientctl.threads.promise import Promise
from clientctl.threads.trio_thread import HeldContext, TrioThread

_closed_error = partial(ClientClosed, "this client is closed")


class PerProcess[T]:
    """A value that is created immediately, and again on first use in each forked child."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values = {os.getpid(): make()}
        # One lock per process: another thread may hold the parent's lock during the fork.
        self._locks: dict[int, threading.Lock] = {}

    def get(self) -> T:
        pid = os.getpid()
        if pid not in self._values:
            with self._locks.setdefault(pid, threading.Lock()):
                if pid not in self._values:
                    self._values[pid] = self._make()
        return self._values[pid]

    def peek(self) -> T | None:
        """Return this process's value, if it has one."""
        return self._values.get(os.getpid())


class _Running:
    def __init__(self, make: Callable[[], Client]) -> None:
        self.thread = TrioThread(ended=_closed_error)
        self.client: Client | None = None
        self.context = HeldContext(self.thread, partial(self._open, make))
        self.context.over.when_set(self.thread.stop_soon)
        self.context.enter()

    @asynccontextmanager
    async def _open(self, make: Callable[[], Client]) -> AsyncIterator[Client]:
        try:
            with mod_wsgi.explained_imports():
                client = make()
            async with client as self.client:
                yield self.client
                await self.thread.begin_closing(self.context)  # a waiter needs the client to leave its queue
        except Exception as error:
            self.thread.failure = error
            if self.client is not None:  # otherwise whoever opens the client gets the error
                log("the client has failed, and is closed", level=logging.ERROR, error=error)
            raise


class Background:
    """Runs a client until `close`, or until `owner` is garbage collected."""

    def __init__(self, owner: object, make: Callable[[], Client]) -> None:
        self._running = PerProcess(partial(_Running, make))
        self._finalizer = weakref.finalize(token_of(owner), self._close_dropped)
        self._finalizer.atexit = False

    def _require_running(self) -> _Running:
        if not self._finalizer.alive:
            raise _closed_error()
        return self._running.get()

    @property
    def thread(self) -> TrioThread:
        return self._require_running().thread

    @property
    def opened(self) -> Promise[Client]:
        """Resolves to the client once it is running, which needs no server."""
        return self._require_running().context.value

    @property
    def client(self) -> Client:
        """The client, once it is running."""
        running = self._require_running()
        return running.client or running.context.value.result()

    def check_open(self) -> None:
        """Raise `ClientClosed` if the client is closed or has failed."""
        if not self._finalizer.alive:
            raise _closed_error()
        if (running := self._running.peek()) is not None:
            running.thread.check_open()

    def begin_closing(self) -> list[Promise[None]]:
        """Begin to close this process's client. Return what to wait for: the end of its thread, which stops
        by itself once the client has closed, and the result of closing. Idempotent."""
        self._finalizer.detach()
        if (running := self._running.peek()) is None:
            return []
        closed = running.context.leave()
        thread = running.thread
        return [closed] if thread.is_gone or thread.is_current else [thread.over, closed]

    def close(self) -> None:
        """Close this process's client and stop its thread. Blocks; idempotent."""
        for promise in self.begin_closing():
            promise.result()

    def _close_dropped(self) -> None:
        """Close a client whose owner was garbage collected. Must not block: the collector may run on any
        thread, including the client's."""
        if (running := self._running.peek()) is not None:
            running.context.leave()
            warn("unclosed clientctl client: close it, or use `with`", ResourceWarning)


def documented_as[F: Callable[..., Any]](method: Callable[..., Any], returns: str = "") -> Callable[[F], F]:
    """Copy the name, signature and docstring of a Trio client method to its wrapper."""

    def document(wrapper: F) -> F:
        signature = inspect.signature(method)
        wraps(method, assigned=("__name__", "__qualname__", "__doc__"))(wrapper)
        if returns:
            signature = signature.replace(return_annotation=returns)
        vars(wrapper)["__signature__"] = signature
        return wrapper

    return document


def with_arguments(introduction: str | None) -> str:
    """Build a client's docstring: `introduction`, then the arguments and guarantees common to all clients."""
    _, _, shared = (inspect.getdoc(Client) or "").partition("\n\n")
    return f"{inspect.cleandoc(introduction or '')}\n\n{shared}"
