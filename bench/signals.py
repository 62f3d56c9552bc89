"""Lets a signal end a benchmark early; it still deletes its keys, and reports the measurements so far."""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

import click
import trio

from bench.config import ENDING_S

_OTHER_ENDINGS = (
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGALRM,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGXCPU,
)


def endings() -> list[signal.Signals]:
    """Return the signals that end a run. A lost terminal does not end one that was started with nohup."""
    others = (number for number in _OTHER_ENDINGS if signal.getsignal(number) == signal.SIG_DFL)
    return [signal.SIGINT, signal.SIGTERM, *others]


class _Handler:
    """Handles the signals until the command ends, so that none kills it while it saves its results."""

    def __init__(self, context: click.Context) -> None:
        self.first_at: float | None = None
        self.callbacks: list[Callable[[], object]] = []
        for number in endings():
            previous = signal.signal(number, self)
            if number == signal.SIGINT:  # do not restore Trio's handler: its run will have ended
                previous = signal.default_int_handler
            context.call_on_close(partial(signal.signal, number, previous))

    def __call__(self, number: int, frame: object) -> None:
        if self.first_at is None:
            self.first_at = time.monotonic()
            for callback in self.callbacks:
                callback()
        elif time.monotonic() > self.first_at + ENDING_S:
            # The command has had its time to finish, so let this signal kill the process.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        elif number == signal.SIGINT:
            click.echo(f"Finishing; if that takes over {ENDING_S:g} s, press Ctrl-C again.", err=True)


@contextmanager
def at_signal(callback: Callable[[], object]) -> Iterator[None]:
    """Call back at the command's first signal, or at once if it has had one. `callback` must not block."""
    command = click.get_current_context(silent=True)
    # Outside a command, a dummy context restores the signal handlers at the end of this block.
    with nullcontext(command) if command else click.Context(click.Command(None)) as context:
        if not isinstance(handler := signal.getsignal(signal.SIGTERM), _Handler):
            handler = _Handler(context)
        handler.callbacks.append(callback)
        try:
            if handler.first_at is not None:
                callback()
            yield
        finally:
            handler.callbacks.remove(callback)


async def stop_at_signal(stop: trio.Event) -> None:
    """Set `stop` at the first signal."""
    with at_signal(partial(trio.lowlevel.current_trio_token().run_sync_soon, stop.set)):
        await stop.wait()


async def cancel_at_signal(scope: trio.CancelScope) -> None:
    """Cancel `scope` at the first signal."""
    await stop_at_signal(trio.Event())
    scope.cancel()
