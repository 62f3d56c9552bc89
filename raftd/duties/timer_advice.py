"""Logs recommended timer settings if round trips or syncs take too long for the election timeout."""

import math
from typing import Final

import trio

from raftd.peers.links import PeerLinks
from raftd.shared.histogram import Histogram
from raftd.shared.limits import REMINDER_S, SLOW_INTERVAL_S
from raftd.shared.log import get_logger

log = get_logger()

ROUND_TRIPS_MIN: Final = 4
"""The election timeout must span at least this many round trips. An election takes two, and should time out
only well after that."""
ROUND_TRIPS_ADVISED: Final = 10
SYNCS_ADVISED: Final = 2
"""The advised election timeout spans this many round trips, as in etcd, and this many slow syncs."""
SLOW_SYNCS_IGNORED: Final = 2
"""This many syncs per check, or 1 % of them, may take any time: longer timers would not hide a rare pause."""


def advised_timers_ms(round_trip_s: float, sync_s: float, election_timeout_ms: int) -> tuple[int, int] | None:
    """Return the heartbeat interval and election timeout to set; None if the current timeout suffices."""
    if max(ROUND_TRIPS_MIN * round_trip_s, sync_s) * 1000 <= election_timeout_ms:
        return None
    timeout_s = max(ROUND_TRIPS_ADVISED * round_trip_s, SYNCS_ADVISED * sync_s)
    # Round up to 100 ms. The heartbeat interval is a tenth of the timeout, and at least 50 ms.
    timeout_ms = 100 * math.ceil(timeout_s * 10)
    return max(50, timeout_ms // 10), timeout_ms


def slow_sync_s(syncs: Histogram, before: list[int]) -> float:
    """Return the duration of the slowest syncs since the histogram had the cumulative counts `before`. The
    result is the upper bound of their bucket, and ignores outliers."""
    counts = [now - earlier for (_, now), earlier in zip(syncs.cumulative(), before, strict=True)]
    within = counts[-1] - max(SLOW_SYNCS_IGNORED, counts[-1] // 100)
    bounds_s = syncs.bounds_s
    return next(
        (bound_s for bound_s, count in zip(bounds_s, counts, strict=False) if count >= within), bounds_s[-1]
    )


class TimerAdvice:
    """Checks the timers periodically. `syncs` are the durations of the log's writes."""

    def __init__(self, links: PeerLinks, syncs: Histogram, election_timeout_ms: int) -> None:
        self._links = links
        self._syncs = syncs
        self._election_timeout_ms = election_timeout_ms
        self._counts = [count for _, count in syncs.cumulative()]

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(SLOW_INTERVAL_S)
            round_trip_s, sync_s = max(self._links.round_trips_s().values(), default=0.0), self._slow_sync_s()
            timers = advised_timers_ms(round_trip_s, sync_s, self._election_timeout_ms)
            if timers is not None and self._links.connected():
                log.warning(
                    "the election timeout is too short for this network or disk: on every member, set "
                    f"--heartbeat-interval {timers[0]} --election-timeout {timers[1]}",
                    round_trip_ms=round(round_trip_s * 1000),
                    sync_ms=round(sync_s * 1000),
                )
                await trio.sleep(REMINDER_S)

    def _slow_sync_s(self) -> float:
        before, self._counts = self._counts, [count for _, count in self._syncs.cumulative()]
        return slow_sync_s(self._syncs, before)
