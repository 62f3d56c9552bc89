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
"""The shortest pause between two looks at something in this process."""
BACKOFF_SHARE = 0.1
"""A pause is at least this share of the wait so far, so that polling leaves the cores to the servers."""
REMOTE_POLL_S = 0.05
"""The pause between two calls to a server or two runs of a command."""
COMMAND_POLL_MAX_S = 1.0


async def until(condition, explain=lambda: ""):
    """Poll `condition`, a plain or an async function, and return its first true value.

    Simulated time does not depend on the machine, so there the wait fails as soon as the servers' stall
    timeout could be what made the condition true.
    """
    is_simulated = isinstance(trio.lowlevel.current_clock(), MockClock)
    began = trio.current_time()
    with trio.move_on_after(STALL_S if is_simulated else BOUND_S):
        while True:
            value, pause_s = condition(), POLL_S
            if inspect.isawaitable(value):
                value, pause_s = await value, REMOTE_POLL_S
            if value:
                return value
            backoff_s = 0 if is_simulated else BACKOFF_SHARE * (trio.current_time() - began)
            await trio.sleep(max(pause_s, min(backoff_s, REMOTE_POLL_S)))
    raise AssertionError(f"the condition did not come true in time\n{explain()}")


def block_until(condition, explain=lambda: ""):
    """`until` for code that does not run in Trio."""
    began = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < BOUND_S, f"the condition did not come true in time\n{explain()}"
        time.sleep(max(REMOTE_POLL_S, min(BACKOFF_SHARE * waited_s, COMMAND_POLL_MAX_S)))
    return value


async def let_pass(clock: trio.testing.MockClock, seconds: float) -> None:
    """Advance a mock clock from timer to timer. A server would take one long jump for a pause of its own."""
    until_s = clock.current_time() + seconds
    while True:
        await trio.testing.wait_all_tasks_blocked()
        if (left_s := until_s - clock.current_time()) <= 0:
            return
        clock.jump(min(left_s, max(1e-6, trio.lowlevel.current_statistics().seconds_to_next_deadline)))
