"""Background tasks that serve all clients: a mistake in one must not end the program."""

from collections.abc import Awaitable, Callable

import trio

from raftd.shared import limits
from raftd.shared.log import get_logger


async def supervise(
    run: Callable[[], Awaitable[None]], ends_program: Callable[[Exception], bool] = lambda error: False
) -> None:
    """Run a task until cancelled, and begin it anew if it fails. Raises only errors that are to end the
    program, as `ends_program` says."""
    while True:
        try:
            await run()
            return
        except Exception as error:
            if ends_program(error):
                raise
            task = getattr(run, "__qualname__", repr(run))
            get_logger().error("unexpected error: the task begins anew", task=task, exc_info=error)
        await trio.sleep(limits.TASK_PAUSE_S)
