"""Lets Ctrl-C end a benchmark early; the measurements so far are still reported."""

import signal

import trio


async def stop_at_signal(stop: trio.Event) -> None:
    """Set `stop` on the first SIGINT or SIGTERM. A second signal has its usual effect."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async for _ in signals:
            stop.set()
            return


async def cancel_at_signal(scope: trio.CancelScope) -> None:
    """Cancel `scope` on SIGINT or SIGTERM, and absorb further signals: `timeout` sends two, and the second
    would lose the results so far."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async for _ in signals:
            scope.cancel()
