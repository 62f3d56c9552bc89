"""Retries the steps of locks, queues and other recipes while the cluster has no quorum or no space.

`Outages` offers three policies:

| method                  | repeats       | after                          | until                           |
|-------------------------|---------------|--------------------------------|---------------------------------|
| `retry_until_done`      | one call      | any error but `InvalidRequest` | it succeeds, or is cancelled    |
| `retry_transient`       | one call      | an outage or a lack of space   | it succeeds, or times out       |
| `restart_on_lease_loss` | a whole wait  | the loss of the waiter's lease | it succeeds, or times out       |
"""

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
    reported as a timeout, because a queue with jobs would then look empty, and a free lock would look
    taken."""
    if isinstance(error, NoSpace):
        return NoSpace(error.code, error.text)
    timeout = errors.Status(errors.DEADLINE_EXCEEDED, "timed out waiting for the cluster")
    return WaitTimeout.from_status(timeout.because(error.as_status()))


def is_too_large(refusal: NotDone) -> bool:
    """True if the request exceeds the server's limit, or that of its gRPC layer."""
    is_refused_by_grpc = isinstance(refusal, InvalidRequest) and refusal.code == errors.RESOURCE_EXHAUSTED
    return is_refused_by_grpc or errors.REQUEST_TOO_LARGE.matches(refusal)


def is_lease_loss(error: KeyValueError) -> bool:
    """True if an operation failed because its lease has ended."""
    return isinstance(error, LeaseLost) or errors.LEASE_NOT_FOUND.matches(error)


class RetryLog:
    """A context manager around the attempts of one operation, which logs their failures and their recovery. A
    lack of space is logged separately from an outage, for two reasons. It is logged at once, because it
    cannot be a passing failover. And reads succeed while the cluster is full, so only the success of an
    operation that was refused for lack of space shows that there is space again."""

    def __init__(self, outages: FailureLog, lack_of_space: FailureLog) -> None:
        self._outage_attempts = Attempts(outages)
        self._lack_of_space = lack_of_space
        self._space_attempts: Attempts | None = None

    def __enter__(self) -> Self:
        self._outage_attempts.__enter__()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._outage_attempts.__exit__(kind)
        if self._space_attempts is not None:
            self._space_attempts.__exit__(kind)

    def failed(self, error: KeyValueError) -> None:
        if isinstance(error, NoSpace):
            self._outage_attempts.succeeded()  # a server has answered
            self._space_attempts = self._space_attempts or Attempts(self._lack_of_space)
            self._space_attempts.failed(error.text, is_lasting=True)
        else:
            self._outage_attempts.failed(error.text)


class Outages:
    """The retry policies of one client. Outages are logged to `failures`. `retry_transient` gives up as soon
    as `is_worth_waiting` returns False."""

    def __init__(
        self, is_worth_waiting: Callable[[], bool], limits: LeaseLimits, failures: FailureLog
    ) -> None:
        self._failures = failures
        self._lack_of_space = FailureLog("waiting for the cluster", "the cluster has space again")
        self._is_worth_waiting = is_worth_waiting
        self._pause_s = limits.renewal_pause_min_s

    def retry_log(self) -> RetryLog:
        """Return a `RetryLog` for one operation, for callers that have a retry loop of their own."""
        return RetryLog(self._failures, self._lack_of_space)

    async def retry_until_done[Value](self, operate: Callable[[], Awaitable[Value]]) -> Value:
        """Retry an operation until it succeeds. Raises `InvalidRequest` if the server rejects it.

        The caller must bound the retries. A lock, for example, is cancelled when its lease is lost.
        """
        with self.retry_log() as retry_log:
            while True:
                try:
                    return await operate()
                except InvalidRequest:
                    raise
                except KeyValueError as error:
                    retry_log.failed(error)
                await trio.sleep(self._pause_s)

    async def retry_transient[Value](
        self,
        operate: Callable[[], Awaitable[Value]],
        deadline: float = math.inf,
        on_transient_error: Callable[[KeyValueError], None] = lambda error: None,
    ) -> Value:
        """Repeat an idempotent operation until it is served, and tell `on_transient_error` of each failure.
        Raises the `timeout_error` after `deadline`, and `NotDone` if waiting cannot help."""
        with self.retry_log() as retry_log:
            while True:
                try:
                    return await operate()
                except KeyValueError as error:
                    if not (is_transient(error) and self._is_worth_waiting()):
                        if isinstance(error, OutcomeUnknown):  # any key that it wrote expires with its lease
                            raise NotDone.from_status(error.as_status()) from error
                        raise
                    if trio.current_time() + self._pause_s >= deadline:
                        raise timeout_error(error) from error
                    on_transient_error(error)
                    retry_log.failed(error)
                await trio.sleep(self._pause_s)

    @asynccontextmanager
    async def restart_on_lease_loss[Value](
        self, attempt: Callable[[], AbstractAsyncContextManager[Value]], deadline: float
    ) -> AsyncIterator[Value]:
        """Enter the context manager from `attempt`, which waits for a lock under a new lease. If that lease
        is lost during the wait, start over with another attempt. A new attempt may start until `TIMEOUT_S`
        after `deadline`, so that even a wait with a timeout of 0 gets the time for one more call."""
        pause_s = 0.0
        while True:
            has_acquired = False
            try:
                async with attempt() as value:
                    has_acquired = True
                    yield value
                return
            except KeyValueError as error:
                if has_acquired or not is_lease_loss(error) or trio.current_time() >= deadline + TIMEOUT_S:
                    raise
            await trio.sleep(pause_s)
            pause_s = self._pause_s
