"""Logs slow requests, slowly applied entries and denied calls, at a limited rate."""

import math
import time
from collections import Counter
from typing import Final

from raftd.shared.limits import LOG_LINES, SLOW_INTERVAL_S
from raftd.shared.log import get_logger

log = get_logger()

UNARY_REQUEST_S: Final = 0.3
APPLY_S: Final = 0.1
"""etcd's defaults."""
LINES_PER_CLIENT_MAX: Final = LOG_LINES // 6
"""One client's share of the lines of an interval."""


class RateLimitedLog:
    """Lines named `event`; `count` is their total. No client can use up a window's lines, and the next line
    says how many were suppressed."""

    def __init__(self, event: str) -> None:
        self.count = 0
        self._event = event
        self._window_began = -math.inf
        self._lines: Counter[str] = Counter()
        self._suppressed = 0

    def is_due(self, client: str) -> bool:
        """Count a line, and return True if it is to be written."""
        self.count += 1
        now = time.monotonic()
        if now - self._window_began >= SLOW_INTERVAL_S:
            self._window_began = now
            self._lines.clear()
        if self._lines[client] >= LINES_PER_CLIENT_MAX or self._lines.total() >= LOG_LINES:
            self._suppressed += 1
            return False
        self._lines[client] += 1
        return True

    def warn(self, fields: dict[str, object]) -> None:
        if self._suppressed:
            fields["not_logged_before"], self._suppressed = self._suppressed, 0
        log.warning(self._event, **fields)


class SlowLog(RateLimitedLog):
    """A log of whatever takes longer than `threshold_s`; 0 disables it."""

    def __init__(self, event: str, threshold_s: float) -> None:
        super().__init__(event)
        self.threshold_s = threshold_s or math.inf

    def write(self, took_s: float, fields: dict[str, object]) -> None:
        self.warn({"took_ms": milliseconds(took_s), **fields})


def milliseconds(seconds: float) -> float:
    return round(seconds * 1000, 1)
