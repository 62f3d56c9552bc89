"""How tests wait: for an event or a condition, never for a length of time."""

import inspect
import time

import trio
import trio.testing
from trio.testing import MockClock

from raftd.shared.budgets import STALL_S

BOUND_S = 300
"""The bound of every wait. It only turns a hang into a failure, so it is far above what a slow machine needs
under load."""
ELECTION_TIMEOUT_MS = 2000
"""The election timeout of test clusters, which a busy machine does not reach. A killed leader is replaced at
once all the same, because its streams break."""
POLL_S = 0.001
"""The pause between two looks at something in this process."""
REMOTE_POLL_S = 0.05
"""The pause between two calls to a server or two runs of a command."""


async def until(condition, explain=lambda: ""):
    """Poll `condition`, a plain or an async function, and return its first true value.

    Simulated time does not depend on the machine, so there the wait fails as soon as the servers' stall
    timeout could be what made the condition true.
    """
    is_simulated = isinstance(trio.lowlevel.current_clock(), MockClock)
    with trio.move_on_after(STALL_S if is_simulated else BOUND_S):
        while True:
            value, pause_s = condition(), POLL_S
            if inspect.isawaitable(value):
                value, pause_s = await value, REMOTE_POLL_S
            if value:
                return value
            await trio.sleep(pause_s)
    raise AssertionError(f"the condition did not come true in time\n{explain()}")


def block_until(condition, explain=lambda: ""):
    """`until` for code that does not run in Trio."""
    deadline = time.monotonic() + BOUND_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"the condition did not come true in time\n{explain()}"
        time.sleep(REMOTE_POLL_S)
    return value


async def let_pass(clock: trio.testing.MockClock, seconds: float) -> None:
    """Advance a mock clock from timer to timer. A server would take one long jump for a pause of its own."""
    until_s = clock.current_time() + seconds
    while True:
        await trio.testing.wait_all_tasks_blocked()
        if (left_s := until_s - clock.current_time()) <= 0:
            return
        clock.jump(min(left_s, max(1e-6, trio.lowlevel.current_statistics().seconds_to_next_deadline)))
