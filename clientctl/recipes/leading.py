"""Decides when `Client.lead` campaigns again, for all three clients."""

import time

from clientctl.errors import KeyValueError
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.recipes.outages import is_loss, is_temporary
from clientctl.requests import Data, to_bytes
from raftd.shared.etcd.lock_recipe import quoted


class Terms:
    """A block around each campaign and the leader's function. It suppresses an error that an outage, a lack
    of space or the loss of the leadership explains, even if the function's own tasks have wrapped that in a
    group. It logs the first such error, and the next victory."""

    def __init__(self, name: Data) -> None:
        election = f"election {quoted(to_bytes(name))}"
        failures = FailureLog(f"{election}: campaigning again after", f"{election}: elected", time.monotonic)
        self._attempts = Attempts(failures)

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if (interrupt := _interrupt_before(error)) is not None:
            raise interrupt
        if is_explained := _is_explained(error):
            self._attempts.failed(str(error), is_lasting=True)
        return is_explained

    def on_elected(self) -> None:
        self._attempts.succeeded()


def _interrupt_before(error: BaseException | None) -> BaseException | None:
    """Return the Ctrl-C or exit that an error has replaced, as one in a `finally` block does."""
    while isinstance(error, Exception):
        error = error.__context__
        if isinstance(error, KeyboardInterrupt | SystemExit):
            return error
    return None


def _is_explained(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_explained, error.exceptions))
    return isinstance(error, KeyValueError) and (is_loss(error) or is_temporary(error))
