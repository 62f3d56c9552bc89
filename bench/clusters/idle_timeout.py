"""A timeout that is paused while the servers are busy, or are waiting for a core or the disk."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

SAMPLE_S: Final = 0.25
TIMEOUT_MAX_S: Final = 3600.0
"""The overall limit, because a server that is stuck in a loop never becomes idle."""


@contextmanager
def fail_after_idle(seconds: float) -> Iterator[None]:
    """Raise trio.TooSlowError once the processes that this one has started, directly or not, have had nothing
    to do for this long. On a crowded machine they are slow but not idle, so the timeout does not expire."""
    watching = trio.CancelScope()

    async def expire_when_idle(scope: trio.CancelScope) -> None:
        idle_s = 0.0
        with watching:
            while idle_s < seconds:
                await trio.sleep(SAMPLE_S)
                idle_s += 0 if _is_any_busy(os.getpid()) else SAMPLE_S
            scope.deadline = trio.current_time()

    with trio.fail_after(TIMEOUT_MAX_S) as scope:
        # Do not use a nursery, which would wrap the block's exceptions in a group.
        trio.lowlevel.spawn_system_task(expire_when_idle, scope)
        try:
            yield
        finally:
            watching.cancel()


def _is_any_busy(parent: int) -> bool:
    """True if a thread of a descendant is runnable, or waits for the disk."""
    for child in _read_all(parent, "children").split():
        states = {stat.rpartition(") ")[2][:1] for stat in _read_all(int(child), "stat").splitlines()}
        if states & {"R", "D"} or _is_any_busy(int(child)):
            return True
    return False


def _read_all(pid: int, name: str) -> str:
    """Return the contents of the /proc file `name` for all threads of a process, joined by newlines."""
    texts = []
    with suppress(OSError):  # the process or the thread has ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            texts.append((thread / name).read_text(errors="replace"))
    return "\n".join(texts)
