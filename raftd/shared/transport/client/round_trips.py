"""Measures the network's round-trip time to a server, with HTTP/2 pings."""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, POLL_S

PINGS_KEPT: Final = 300
"""Servers measure the round trip of a link as the minimum of this many pings."""
FIRST_PINGS: Final = 8
"""The first measurement takes this many pings, with a shorter pause."""


async def measure_round_trips(
    ping: Callable[[], Awaitable[None]],
    measured: Callable[[float], None],
    sampled: Callable[[float], None] | None = None,
) -> None:
    """Report the round trip in seconds after each ping, until one fails or this is cancelled.

    The value is the minimum of the recent samples, because a busy process at either end only ever adds to
    them. So it falls at once, but takes minutes to rise. `sampled` gets each sample itself.
    """
    samples: deque[float] = deque(maxlen=PINGS_KEPT)
    with suppress(Status):  # the connection's other users notice it too
        while True:
            sent_at = trio.current_time()
            await ping()
            samples.append(trio.current_time() - sent_at)
            if sampled is not None:
                sampled(samples[-1])
            if len(samples) >= FIRST_PINGS:
                measured(min(samples))
            await trio.sleep(INTERVAL_S if len(samples) >= FIRST_PINGS else POLL_S)
