"""Keeps a program's own code off the thread of a blocking or asyncio client.

A log handler, a hook of `warnings` or a callback may be slow, raise, call the client, or wait for a thread
that is calling it. On the client's thread, that could lose leases, crash the client, or hang it forever.
"""

import atexit
import logging
import os
import threading
import traceback
import warnings
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

REPORTS_WAITING_MAX: Final = 10_000
"""While a program's log handler hangs, only this many of the latest records and warnings wait for it."""
REPORTS_AT_EXIT_S: Final = 2.0
"""How long pending log records and warnings may delay the program's exit."""

_logger = logging.getLogger("clientctl")


class _ThisThread(threading.local):
    is_client_thread = False


this_thread = _ThisThread()


class _Reporter:
    """Emits *reports*, which are log records and warnings, in order. Its thread runs only while reports are
    waiting. `add` never blocks, because the garbage collector may call it between any two lines."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], object]] = deque(maxlen=REPORTS_WAITING_MAX)
        self._thread_lock = threading.Lock()
        """Held while the reporting thread runs."""

    def add(self, report: Callable[[], object]) -> None:
        self._waiting.append(report)
        self._start()

    def flush(self, timeout_s: float) -> None:
        self._start()
        if self._thread_lock.acquire(timeout=timeout_s):
            self._stop()

    def _start(self) -> None:
        if self._waiting and self._thread_lock.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="clientctl-reports", daemon=True).start()
            except RuntimeError:  # no thread can be started, so the next report tries again
                self._thread_lock.release()

    def _run(self) -> None:
        try:
            while self._waiting:
                _call_and_print_errors(self._waiting.popleft())
        finally:
            self._stop()

    def _stop(self) -> None:
        self._thread_lock.release()
        self._start()  # a report may have been added since the queue was last checked


_reporters: dict[int, _Reporter] = {}
"""By process id, because a forked child does not have its parent's thread, and must not emit its parent's
reports."""


def _reporter() -> _Reporter:
    return _reporters.setdefault(os.getpid(), _Reporter())


def _call_and_print_errors(report: Callable[[], object]) -> None:
    try:
        report()
    except Exception:
        with suppress(Exception):  # standard error may be closed
            traceback.print_exc()


def log(
    text: str, *arguments: object, level: int = logging.WARNING, error: BaseException | None = None
) -> None:
    """Log to the logger `clientctl`. The exception of a handler is printed, and not raised."""
    report = partial(_logger.log, level, text, *arguments, exc_info=error)
    if this_thread.is_client_thread:
        _reporter().add(report)
    else:
        _call_and_print_errors(report)


def warn(text: str, category: type[Warning], stacklevel: int = 1) -> None:
    """Like `warnings.warn`."""
    if this_thread.is_client_thread:
        _reporter().add(partial(warnings.warn, text, category))
    else:
        warnings.warn(text, category, stacklevel=stacklevel + 1)


async def call_back(callback: Callable[[], object]) -> None:
    """Call a function that the program has given to an operation, and wait for it."""
    if this_thread.is_client_thread:
        await trio.to_thread.run_sync(callback, abandon_on_cancel=True)
    else:
        callback()


@atexit.register
def flush(timeout_s: float = REPORTS_AT_EXIT_S) -> None:
    """Wait until the log records and warnings of clients' threads have reached the program."""
    _reporter().flush(timeout_s)
