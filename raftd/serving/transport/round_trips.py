"""Measures the network's round-trip time to a server, with HTTP/2 pings."""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, POLL_S, RETRY_S
from raftd.shared.tasks.clock import current_time

PINGS_KEPT: Final = 300
"""Servers measure the round trip of a link as the minimum of this many pings."""
FIRST_PINGS: Final = 8
"""The first measurement takes this many pings, with a shorter pause."""
BUSY_S: Final = 0.02
SLOW_AFTER_S: Final = 6.0
"""Even a saturated process gets some ping through within `BUSY_S` of the minimum. If none has for this long,
the server has become slow."""


async def measure_round_trips(
    ping: Callable[[], Awaitable[None]],
    measured: Callable[[float], None],
    sampled: Callable[[float], None] | None = None,
    *,
    notices_slowness: bool = False,
) -> None:
    """Report the round trip in seconds after each ping, until a ping fails or this task is cancelled.

    The value is the minimum of minutes of samples, because a busy process at either end can only make a
    sample longer. With `notices_slowness`, the value is the minimum of the last few samples while the server
    is slow, or its link is full. `sampled` gets the regular samples.
    """
    samples: deque[float] = deque(maxlen=PINGS_KEPT)
    slow_samples: deque[float] = deque(maxlen=FIRST_PINGS)
    slow_since, may_be_slow = 0.0, False
    with suppress(Status):  # the connection's other users notice it too
        while True:
            sent_at = current_time()
            await ping()
            now = current_time()
            sample_s = now - sent_at
            if not may_be_slow:  # extra pings would make `samples` cover too short a time
                samples.append(sample_s)
                if sampled is not None:
                    sampled(sample_s)
            if len(samples) < FIRST_PINGS:
                await trio.sleep(POLL_S)
                continue
            if not notices_slowness or sample_s <= min(samples) + BUSY_S:
                slow_samples.clear()
            else:
                slow_since = slow_since if slow_samples else now
                slow_samples.append(sample_s)
            # Pings have been slow, but not yet for long enough to call the server slow.
            may_be_slow = bool(slow_samples) and now < slow_since + SLOW_AFTER_S
            measured(min(samples if may_be_slow or not slow_samples else slow_samples))
            # Frequent pings find the gaps in a busy process's work.
            await trio.sleep(RETRY_S if may_be_slow else INTERVAL_S)
