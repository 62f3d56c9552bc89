"""Logs refusals: each with its reason, and each only once in a while, however often a stranger tries."""

import time

from raftd.shared.log import get_logger
from raftd.shared.transport.options import REFUSAL_LINES, REFUSAL_WINDOW_S

log = get_logger()


class RefusalLog:
    """The refusals of one process; `count` is their total. In a window of time no line is logged twice, and
    only so many different ones; the number of omitted lines is in the next one that is logged."""

    def __init__(self) -> None:
        self.count = 0
        self._window_began_s = float("-inf")
        self._told: set[str] = set()
        self._untold = 0

    def tell(self, event: str, **fields: object) -> None:
        self.count += 1
        now = time.monotonic()
        if now - self._window_began_s >= REFUSAL_WINDOW_S:
            self._window_began_s = now
            self._told.clear()
        line = repr((event, fields))
        if line in self._told or len(self._told) >= REFUSAL_LINES:
            self._untold += 1
            return
        self._told.add(line)
        untold, self._untold = self._untold, 0
        log.warning(event, **fields, **({"not_logged_before": untold} if untold else {}))
