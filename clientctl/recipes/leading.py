"""Decides when `Client.lead` campaigns again, for all three clients."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from clientctl.config import FAILURE_LOGGED_S
from clientctl.errors import KeyValueError
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.recipes.outages import is_lease_loss, is_transient
from clientctl.requests import Data, to_bytes
from raftd.shared.etcd.lock_recipe import quoted


class _Leadership(Protocol):
    @property
    def lost(self) -> bool: ...


class Terms:
    """A context manager around each campaign and the leader's function. It suppresses an error that is caused
    by an outage, a lack of space or the loss of the leadership, even if the function's own tasks have wrapped
    the error in a group. It logs the first such error, and logs the recovery once a later leadership has
    lasted for a while. `start_soon` starts a task of the client."""

    def __init__(self, name: Data, start_soon: Callable[[Callable[[], Awaitable[None]]], object]) -> None:
        election = f"election {quoted(to_bytes(name))}"
        failures = FailureLog(
            f"{election}: campaigning again after", f"{election}: leading again", time.monotonic
        )
        self._attempts = Attempts(failures)
        self._start_soon = start_soon
        self._has_failed = False

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if (interrupt := _interrupt_before(error)) is not None:
            raise interrupt
        if is_recoverable := _is_recoverable(error):
            self._attempts.failed(str(error), is_lasting=True)
            self._has_failed = True
        elif error is None:
            self._attempts.succeeded()
        return is_recoverable

    def on_elected(self, leadership: _Leadership) -> None:
        if self._has_failed:
            self._start_soon(partial(self._log_recovery_if_still_leading, leadership))

    async def _log_recovery_if_still_leading(self, leadership: _Leadership) -> None:
        await trio.sleep(FAILURE_LOGGED_S)
        if not leadership.lost:
            self._attempts.succeeded()


def _interrupt_before(error: BaseException | None) -> BaseException | None:
    """Return the KeyboardInterrupt or SystemExit that `error` has replaced, for example because `error` was
    raised in a `finally` block."""
    while isinstance(error, Exception):
        error = error.__context__
        if isinstance(error, KeyboardInterrupt | SystemExit):
            return error
    return None


def _is_recoverable(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_recoverable, error.exceptions))
    return isinstance(error, KeyValueError) and (is_lease_loss(error) or is_transient(error))
