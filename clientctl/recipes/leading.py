"""Decides when `Client.lead` campaigns again, for all three clients."""

from clientctl.errors import KeyValueError
from clientctl.recipes.outages import is_loss, is_temporary, log
from clientctl.requests import Data, to_bytes
from raftd.shared.etcd.lock_recipe import quoted


class Term:
    """A block around a campaign and the leader's function. It logs and suppresses an error that an outage, a
    lack of space or the loss of the leadership explains, even if the function's own tasks have wrapped that
    in a group."""

    def __init__(self, name: Data) -> None:
        self._name = to_bytes(name)

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if (interrupt := _interrupt_before(error)) is not None:
            raise interrupt
        if is_explained := _is_explained(error):
            log.warning("election %s: campaigning again after: %s", quoted(self._name), error)
        return is_explained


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
