"""Carries calls from other threads to the poller, on the fast path of `raftd.shared.tasks.event_loop`."""

import os
from collections import deque
from collections.abc import Callable
from functools import partial

import trio

from raftd.shared.tasks.polling import Poller


class _EventFd:
    """An eventfd that is closed when its last reference is dropped, so that no thread can write to its number
    after it has been reused."""

    def __init__(self, number: int) -> None:
        self._number = number

    def fileno(self) -> int:
        return self._number

    def signal(self) -> None:
        # The caller keeps `self` alive. Given only the number, compiled code would drop it before the write.
        os.eventfd_write(self._number, 1)

    def __del__(self) -> None:
        os.close(self._number)


class Mailbox:
    """A queue of calls, with an eventfd that wakes the poller. It has no lock, because a signal handler or a
    finalizer may interrupt one caller and then wait for another caller."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._token = trio.lowlevel.current_trio_token()
        self._calls: deque[Callable[[], object]] = deque()
        wakeup = _EventFd(os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC))
        poller.watch(wakeup, partial(self._receive, wakeup.fileno()))
        self._wakeup: _EventFd | None = wakeup

    def call(self, function: Callable[[], object]) -> None:
        self._calls.append(function)  # first, so that either `close` sees the call or this sees `close`
        if (wakeup := self._wakeup) is None:
            self._token.run_sync_soon(self._drain)
        else:
            wakeup.signal()

    def _receive(self, descriptor: int) -> None:
        os.eventfd_read(descriptor)
        for _ in range(len(self._calls)):
            self._poller.call_soon(self._calls.popleft())

    def _drain(self) -> None:
        while self._calls:
            self._calls.popleft()()

    def close(self) -> None:
        """Leave pending and further calls to Trio, which takes them until its run ends."""
        if self._wakeup is not None:
            self._poller.forget(self._wakeup)
        self._wakeup = None
        self._token.run_sync_soon(self._drain)
