"""Logs which timers to set if round trips or syncs are too long for the election timeout."""

import math

import trio

from raftd import config
from raftd.peers.links import PeerLinks
from raftd.shared.log import get_logger
from raftd.shared.process.histogram import Histogram

log = get_logger()


def advised_timers_ms(round_trip_s: float, sync_s: float, election_timeout_ms: int) -> tuple[int, int] | None:
    """Return the heartbeat interval and election timeout to set; None if the current timeout suffices."""
    if max(config.ROUND_TRIPS_MIN * round_trip_s, sync_s) * 1000 <= election_timeout_ms:
        return None
    timeout_s = max(config.ROUND_TRIPS_ADVISED * round_trip_s, config.SYNCS_ADVISED * sync_s)
    timeout_ms = 100 * math.ceil(timeout_s * 10)
    return max(50, timeout_ms // 10), timeout_ms


def slow_sync_s(syncs: Histogram, before: list[int]) -> float:
    """Return the upper bound of the bucket with the slowest syncs, ignoring outliers, since the histogram had
    the cumulative counts `before`."""
    counts = [now - earlier for (_, now), earlier in zip(syncs.cumulative(), before, strict=True)]
    within = counts[-1] - max(config.SLOW_SYNCS_IGNORED, counts[-1] // 100)
    bounds_s = syncs.bounds_s
    return next((it for it, count in zip(bounds_s, counts, strict=False) if count >= within), bounds_s[-1])


class TimerAdvice:
    """`syncs` are the durations of the log's writes."""

    def __init__(self, links: PeerLinks, syncs: Histogram, election_timeout_ms: int) -> None:
        self._links = links
        self._syncs = syncs
        self._election_timeout_ms = election_timeout_ms
        self._counts = [count for _, count in syncs.cumulative()]

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(config.TIMER_CHECK_S)
            round_trip_s, sync_s = max(self._links.round_trips_s().values(), default=0.0), self._slow_sync_s()
            timers = advised_timers_ms(round_trip_s, sync_s, self._election_timeout_ms)
            if timers is not None and self._links.connected():
                log.warning(
                    "the election timeout is too short for this network or disk: on every member, set "
                    f"--heartbeat-interval {timers[0]} --election-timeout {timers[1]}",
                    round_trip_ms=round(round_trip_s * 1000),
                    sync_ms=round(sync_s * 1000),
                )
                await trio.sleep(config.TIMER_ADVICE_REPEAT_S)

    def _slow_sync_s(self) -> float:
        before, self._counts = self._counts, [count for _, count in self._syncs.cumulative()]
        return slow_sync_s(self._syncs, before)
