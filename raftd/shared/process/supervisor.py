"""Restarts background tasks that crash, so that a bug in one does not take down the program."""

from collections.abc import Awaitable, Callable

import trio

from raftd.shared.limits import CHECK_S
from raftd.shared.log import get_logger


async def supervise(
    run: Callable[[], Awaitable[None]], ends_program: Callable[[Exception], bool] = lambda error: False
) -> None:
    """Run a task until it returns or is cancelled, restarting it if it fails. Errors for which `ends_program`
    is true are raised instead."""
    while True:
        try:
            await run()
            return
        except Exception as error:
            if ends_program(error):
                raise
            task = getattr(run, "__qualname__", repr(run))
            get_logger().error("unexpected error: restarting the task", task=task, exc_info=error)
        await trio.sleep(CHECK_S)
