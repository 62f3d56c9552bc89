"""A rate-limited log of refused connections and calls."""

import time

from raftd.shared.limits import LOG_LINES, SLOW_INTERVAL_S
from raftd.shared.log import get_logger

log = get_logger()


class RefusalLog:
    """The refusals of one process; `count` is their total. Each time window logs a limited number of distinct
    lines, each once. The next line that is logged reports how many were suppressed."""

    def __init__(self) -> None:
        self.count = 0
        self._window_began_s = float("-inf")
        self._logged: set[str] = set()
        self._suppressed = 0

    def report(self, event: str, **fields: object) -> None:
        self.count += 1
        now = time.monotonic()
        if now - self._window_began_s >= SLOW_INTERVAL_S:
            self._window_began_s = now
            self._logged.clear()
        line = repr((event, fields))
        if line in self._logged or len(self._logged) >= LOG_LINES:
            self._suppressed += 1
            return
        self._logged.add(line)
        suppressed, self._suppressed = self._suppressed, 0
        log.warning(event, **fields, **({"not_logged_before": suppressed} if suppressed else {}))
