"""Runs a command's coroutine without an event loop, and runs the rest of it under Trio if it hands over to
the full client."""

import types
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing
from typing import Any, cast

from clientctl.cli.command import explaining_interrupts, run_on_trio, wants_explanation
from clientctl.cli.output.streams import spooled
from clientctl.cli.settings import Settings
lazy from clientctl.cli.connecting import CommandClient
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.errors import NotDone


def with_fast_start[Value](
    settings: Settings, operate: Callable[[FastStartClient], Awaitable[Value]], *, writes: bool = False
) -> Value:
    """Like `with_client`, for a function that awaits nothing but its client. Trio is imported only if that
    client hands over to the full one."""
    client = FastStartClient(settings)

    async def run() -> Value:
        try:
            return await operate(client)
        except NotDone as error:
            if wants_explanation(error, settings):
                # Only the full client can find out more about this error.
                await client.hand_over()
            raise

    def take_over(full: CommandClient) -> Awaitable[Value]:
        client.full = full
        return _resume(coroutine)

    with spooled(), explaining_interrupts(settings, writes=writes), closing(run().__await__()) as coroutine:
        try:
            with closing(client):
                # The coroutine runs to its end, unless the client hands over: that is its only yield.
                next(coroutine)
        except StopIteration as finished:
            return cast(Value, finished.value)
        first, *others = settings.endpoints
        # Move a stalled endpoint to the end. If its server accepts connections but leaves the login
        # unanswered, the full client would otherwise pick it again.
        client.endpoints = (*others, first) if client.is_first_endpoint_stalled else settings.endpoints
        reordered = settings._replace(endpoints=client.endpoints)
        try:
            return run_on_trio(reordered, take_over, session=client.session_in_doubt)
        except NotDone as error:
            if client.full is None:  # the login has failed; only the command knows what it has done so far
                try:
                    coroutine.throw(error)
                except StopIteration as finished:
                    return cast(Value, finished.value)
            raise


@types.coroutine
def _resume[Item](coroutine: Generator[Any, Any, Item]) -> Generator[Any, Any, Item]:
    """Await the rest of a coroutine that has handed over."""
    return (yield from coroutine)
