"""Waits for the first of several events."""

import trio


async def any_of(*events: trio.Event) -> None:
    """Return when one of the events is set."""

    async def wait(event: trio.Event) -> None:
        await event.wait()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for event in events:
            nursery.start_soon(wait, event)
