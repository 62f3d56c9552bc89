"""Keeps a client's waits going while the cluster has no quorum or no space."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TypeVar

import trio

from clientctl.config import TIMEOUT_S, LeaseLimits
from clientctl.errors import (
    InvalidRequest,
    KeyValueError,
    LeaseLost,
    NoSpace,
    NotDone,
    OutcomeUnknown,
    WaitTimeout,
)
from clientctl.handles.failures import Attempts, FailureLog
from raftd.shared import errors

_Value = TypeVar("_Value")


def is_outage(error: KeyValueError) -> bool:
    """True if an operation failed only because no server could serve it in time."""
    if isinstance(error, OutcomeUnknown) or errors.TOO_MANY_REQUESTS.matches(error):
        return True
    return error.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and not isinstance(error, WaitTimeout)


def is_temporary(error: KeyValueError) -> bool:
    """True if an operation may succeed once the cluster has recovered from an outage or a lack of space."""
    return isinstance(error, NoSpace) or is_outage(error)


def timeout_error(trouble: KeyValueError) -> NotDone:
    """Return the error for a wait whose timeout has passed during a temporary trouble. A lack of space is not
    reported as a timeout, or a full queue would look empty, and a free lock taken."""
    if isinstance(trouble, NoSpace):
        return NoSpace(trouble.code, trouble.text)
    timeout = errors.Status(errors.DEADLINE_EXCEEDED, "timed out waiting for the cluster")
    return WaitTimeout.from_status(timeout.because(trouble.as_status()))


def is_loss(error: KeyValueError) -> bool:
    """True if an operation failed because its lease has ended."""
    return isinstance(error, LeaseLost) or errors.LEASE_NOT_FOUND.matches(error)


def note_failure(attempts: Attempts, error: KeyValueError) -> None:
    """Note a failed attempt that will be repeated. No failover explains a lack of space."""
    attempts.failed(error.text, is_lasting=isinstance(error, NoSpace))


class Outages:
    """Repeats the steps of a wait through a temporary trouble, while `is_worth_waiting` returns True, and
    reports the trouble to `failures`."""

    def __init__(
        self, is_worth_waiting: Callable[[], bool], limits: LeaseLimits, failures: FailureLog
    ) -> None:
        self.failures = failures
        self._is_worth_waiting = is_worth_waiting
        self._pause_s = limits.renewal_pause_min_s

    async def retry(self, operate: Callable[[], Awaitable[_Value]]) -> _Value:
        """Retry an operation until it succeeds. Raises `InvalidRequest` if the server rejects it.

        The caller must bound the retries. A lock, for example, is cancelled when its lease is lost.
        """
        with Attempts(self.failures) as attempts:
            while True:
                try:
                    return await operate()
                except InvalidRequest:
                    raise
                except KeyValueError as error:
                    note_failure(attempts, error)
                await trio.sleep(self._pause_s)

    async def outlast(
        self,
        operate: Callable[[], Awaitable[_Value]],
        deadline: float = math.inf,
        on_trouble: Callable[[KeyValueError], None] = lambda error: None,
    ) -> _Value:
        """Repeat an idempotent operation until it is served, and tell `on_trouble` of each failure. Raises
        the `timeout_error` after `deadline`, and `NotDone` if waiting cannot help."""
        with Attempts(self.failures) as attempts:
            while True:
                try:
                    return await operate()
                except KeyValueError as error:
                    if not (is_temporary(error) and self._is_worth_waiting()):
                        if isinstance(error, OutcomeUnknown):  # whatever it has left ends with its lease
                            raise NotDone.from_status(error.as_status()) from error
                        raise
                    if trio.current_time() + self._pause_s >= deadline:
                        raise timeout_error(error) from error
                    on_trouble(error)
                    note_failure(attempts, error)
                await trio.sleep(self._pause_s)

    @asynccontextmanager
    async def rejoining(
        self, attempt: Callable[[], AbstractAsyncContextManager[_Value]], deadline: float
    ) -> AsyncIterator[_Value]:
        """Enter a block that waits in line under a lease of its own, and start over whenever that lease is
        lost before the block begins. An attempt with a `deadline` has one more operation's time for that."""
        pause_s = 0.0
        while True:
            has_begun = False
            try:
                async with attempt() as value:
                    has_begun = True
                    yield value
                return
            except KeyValueError as error:
                if has_begun or not is_loss(error) or trio.current_time() >= deadline + TIMEOUT_S:
                    raise
            await trio.sleep(pause_s)
            pause_s = self._pause_s
