"""A result that one thread sets and others wait for.

`concurrent.futures.Future` has a lock, which Ctrl-C in a waiting thread can leave locked; the thread that
sets the result then hangs. A promise shares no lock.
"""

import threading
from collections.abc import Callable
from contextlib import suppress


class Promise[T]:
    """A value or an exception. The first one that is set counts."""

    def __init__(self) -> None:
        self._results: list[T | Exception] = []
        self._callbacks: list[Callable[[], object]] = []

    @property
    def is_set(self) -> bool:
        return bool(self._results)

    def set(self, result: T | Exception) -> None:
        if not self._results:
            self._results.append(result)
            while self._callbacks:
                self._callbacks.pop()()

    def when_set(self, callback: Callable[[], object]) -> None:
        """Call `callback` once there is a result. It may run on either thread, or on both."""
        self._callbacks.append(callback)
        if self._results:
            callback()

    def result(self) -> T:
        """Wait for the result, and return or raise it."""
        if not self._results:
            # A private lock serves as the event: the second `acquire` blocks until `wake` releases it.
            pending = threading.Lock()
            pending.acquire()

            def wake() -> None:
                with suppress(RuntimeError):  # the callback was called twice
                    pending.release()

            self.when_set(wake)
            pending.acquire()
        if isinstance(self._results[0], Exception):
            raise self._results[0]
        return self._results[0]
