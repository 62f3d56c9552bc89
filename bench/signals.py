"""Lets Ctrl-C end a benchmark early; the measurements so far are still reported."""

import signal

import trio


def _endings() -> list[signal.Signals]:
    """A lost terminal ends a run too, unless it was started with nohup."""
    is_ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([] if is_ignored else [signal.SIGHUP])]


async def stop_at_signal(stop: trio.Event) -> None:
    """Set `stop` on the first SIGINT, SIGTERM or SIGHUP. A second signal has its usual effect."""
    with trio.open_signal_receiver(*_endings()) as signals:
        async for _ in signals:
            stop.set()
            return


async def cancel_at_signal(scope: trio.CancelScope) -> None:
    """Cancel `scope` on those signals, and absorb further ones: `timeout` sends two, and the second
    would lose the results so far."""
    with trio.open_signal_receiver(*_endings()) as signals:
        async for _ in signals:
            scope.cancel()
