"""Keeps a client's waits going while the cluster has no quorum or no space."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Self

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


def is_outage(error: KeyValueError) -> bool:
    """True if an operation failed only because no server could serve it in time."""
    if isinstance(error, OutcomeUnknown) or errors.TOO_MANY_REQUESTS.matches(error):
        return True
    return error.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and not isinstance(error, WaitTimeout)


def is_transient(error: KeyValueError) -> bool:
    """True if an operation may succeed once the cluster has recovered from an outage or a lack of space."""
    return isinstance(error, NoSpace) or is_outage(error)


def timeout_error(error: KeyValueError) -> NotDone:
    """Return the error for a wait whose timeout has passed during a transient error. A lack of space is not
    reported as a timeout, or a full queue would look empty, and a free lock taken."""
    if isinstance(error, NoSpace):
        return NoSpace(error.code, error.text)
    timeout = errors.Status(errors.DEADLINE_EXCEEDED, "timed out waiting for the cluster")
    return WaitTimeout.from_status(timeout.because(error.as_status()))


def is_too_large(refusal: NotDone) -> bool:
    """True if the request exceeds the server's limit, or that of its gRPC layer."""
    is_refused_by_grpc = isinstance(refusal, InvalidRequest) and refusal.code == errors.RESOURCE_EXHAUSTED
    return is_refused_by_grpc or errors.REQUEST_TOO_LARGE.matches(refusal)


def is_loss(error: KeyValueError) -> bool:
    """True if an operation failed because its lease has ended."""
    return isinstance(error, LeaseLost) or errors.LEASE_NOT_FOUND.matches(error)


class Retries:
    """Reports the failures of one operation that its block repeats. A lack of space has a log of its own: no
    failover explains it, and only an operation that it has refused shows that it is over."""

    def __init__(self, outages: FailureLog, lack_of_space: FailureLog) -> None:
        self._outage = Attempts(outages)
        self._lack_of_space = lack_of_space
        self._refused: Attempts | None = None

    def __enter__(self) -> Self:
        self._outage.__enter__()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._outage.__exit__(kind)
        if self._refused is not None:
            self._refused.__exit__(kind)

    def failed(self, error: KeyValueError) -> None:
        if isinstance(error, NoSpace):
            self._outage.succeeded()  # a server has answered
            self._refused = self._refused or Attempts(self._lack_of_space)
            self._refused.failed(error.text, is_lasting=True)
        else:
            self._outage.failed(error.text)


class Outages:
    """Repeats the steps of a wait through transient errors, while `is_worth_waiting` returns True, and
    reports those errors to `failures`."""

    def __init__(
        self, is_worth_waiting: Callable[[], bool], limits: LeaseLimits, failures: FailureLog
    ) -> None:
        self._failures = failures
        self._lack_of_space = FailureLog("waiting for the cluster", "the cluster has space again")
        self._is_worth_waiting = is_worth_waiting
        self._pause_s = limits.renewal_pause_min_s

    def retries(self) -> Retries:
        """Return a block for the attempts of one operation."""
        return Retries(self._failures, self._lack_of_space)

    async def retry[Value](self, operate: Callable[[], Awaitable[Value]]) -> Value:
        """Retry an operation until it succeeds. Raises `InvalidRequest` if the server rejects it.

        The caller must bound the retries. A lock, for example, is cancelled when its lease is lost.
        """
        with self.retries() as retries:
            while True:
                try:
                    return await operate()
                except InvalidRequest:
                    raise
                except KeyValueError as error:
                    retries.failed(error)
                await trio.sleep(self._pause_s)

    async def retry_transient[Value](
        self,
        operate: Callable[[], Awaitable[Value]],
        deadline: float = math.inf,
        on_transient_error: Callable[[KeyValueError], None] = lambda error: None,
    ) -> Value:
        """Repeat an idempotent operation until it is served, and tell `on_transient_error` of each failure.
        Raises the `timeout_error` after `deadline`, and `NotDone` if waiting cannot help."""
        with self.retries() as retries:
            while True:
                try:
                    return await operate()
                except KeyValueError as error:
                    if not (is_transient(error) and self._is_worth_waiting()):
                        if isinstance(error, OutcomeUnknown):  # whatever it has left ends with its lease
                            raise NotDone.from_status(error.as_status()) from error
                        raise
                    if trio.current_time() + self._pause_s >= deadline:
                        raise timeout_error(error) from error
                    on_transient_error(error)
                    retries.failed(error)
                await trio.sleep(self._pause_s)

    @asynccontextmanager
    async def rejoining[Value](
        self, attempt: Callable[[], AbstractAsyncContextManager[Value]], deadline: float
    ) -> AsyncIterator[Value]:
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
