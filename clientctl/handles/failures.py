"""Logs work that keeps failing in the background, where no caller gets an exception."""

import math
from collections.abc import Callable
from typing import Final, Self

import trio

from clientctl.config import FAILURE_LOGGED_S
from clientctl.handles.program_code import log

FAILURE_FORGOTTEN_S: Final = 60.0
"""If all failing work was given up this long ago, the next failure gets a warning of its own."""


class FailureLog:
    """Logs one warning for a failure and one for the recovery, however many operations are affected.
    `failing` and `recovered` are their texts. Each operation reports to its own `Attempts`."""

    def __init__(self, failing: str, recovered: str, now: Callable[[], float] = trio.current_time) -> None:
        self.now = now
        self._failing_text, self._recovered_text = failing, recovered
        self._failing_operations: set[Attempts] = set()
        self._has_warned = False
        self._idle_since = -math.inf
        """When the last failing work has ended."""

    def on_failure(self, attempts: Attempts, cause: str, *, is_lasting: bool) -> None:
        if not self._failing_operations and self.now() - self._idle_since > FAILURE_FORGOTTEN_S:
            # The work that failed earlier was given up, so no recovery was ever seen. This is a new failure.
            self._has_warned = False
        self._failing_operations.add(attempts)
        if is_lasting and not self._has_warned:
            self._has_warned = True
            log("%s: %s", self._failing_text, cause)

    def on_end(self, attempts: Attempts, *, has_succeeded: bool) -> None:
        if attempts in self._failing_operations:
            self._failing_operations.remove(attempts)
            self._idle_since = self.now()
        if has_succeeded and self._has_warned and not self._failing_operations:
            self._has_warned = False
            # This is a warning too, so that everybody who has seen the failure also sees the recovery.
            log("%s", self._recovered_text)


class Attempts:
    """The attempts of one operation. As a context manager, it counts the time of failure from the start of
    the first attempt, and reports success if the block raises nothing."""

    def __init__(self, failures: FailureLog) -> None:
        self._failures = failures
        self._failing_since = math.inf

    def __enter__(self) -> Self:
        self._failing_since = self._failures.now()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._end(has_succeeded=kind is None)

    def failed(self, cause: str, *, is_lasting: bool = False) -> None:
        """Note a failure. It is logged if it `is_lasting` by its nature, or once the attempts have failed for
        longer than a failover takes."""
        now = self._failures.now()
        self._failing_since = min(self._failing_since, now)
        is_lasting |= now - self._failing_since >= FAILURE_LOGGED_S
        self._failures.on_failure(self, cause, is_lasting=is_lasting)

    def succeeded(self) -> None:
        self._end(has_succeeded=True)

    def abandoned(self) -> None:
        """Note that nobody wants the work any more."""
        self._end(has_succeeded=False)

    def _end(self, *, has_succeeded: bool) -> None:
        self._failing_since = math.inf
        self._failures.on_end(self, has_succeeded=has_succeeded)


def cluster_failures() -> FailureLog:
    """Return the log of one client for the time in which no server serves it."""
    return FailureLog("waiting for the cluster", "the cluster is available again")
