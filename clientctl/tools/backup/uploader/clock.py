"""The time of day that the uploader records: it follows a jump of the system clock only if the jump
persists."""

from collections.abc import Callable
from typing import NamedTuple

import trio

from clientctl.tools.backup import config
from clientctl.tools.backup.times import format_time


class _Jump(NamedTuple):
    offset_s: float
    first_seen_s: float


class SteadyClock:
    """Follows the wall clock `wall_ms`. After a jump of the wall clock, it advances with the monotonic clock
    until the jump has lasted for `CLOCK_SETTLE_S`. Only such a lasting jump can make it go back."""

    def __init__(self, wall_ms: Callable[[], int], say: Callable[[str], None]) -> None:
        self._wall_ms = wall_ms
        self._say = say
        self._offset_s: float | None = None
        """The time of day, minus the monotonic time."""
        self._jump: _Jump | None = None
        """A jump that is not accepted yet."""
        self._last_ms = 0

    def now_ms(self) -> int:
        wall_ms = self._wall_ms()
        monotonic_s = trio.current_time()
        offset_s = wall_ms / 1000 - monotonic_s
        if self._offset_s is None or abs(offset_s - self._offset_s) <= config.CLOCK_STEP_S:
            self._offset_s = offset_s
            self._jump = None
        elif self._jump is None or abs(offset_s - self._jump.offset_s) > config.CLOCK_STEP_S:
            self._jump = _Jump(offset_s, monotonic_s)
            self._say(f"the clock has jumped to {format_time(wall_ms)}; ignoring the jump unless it persists")
        elif monotonic_s - self._jump.first_seen_s >= config.CLOCK_SETTLE_S:
            self._offset_s = offset_s
            self._jump = None
            self._last_ms = 0  # let the time go back
            self._say(f"accepting the clock's jump to {format_time(wall_ms)}")
        self._last_ms = max(self._last_ms, round((monotonic_s + self._offset_s) * 1000))
        return self._last_ms


def has_passed(seconds: float, since_ms: int, now_ms: int) -> bool:
    """True if the two times are at least `seconds` apart, in either direction, so that a clock that has gone
    back does not postpone periodic work."""
    return abs(now_ms - since_ms) >= seconds * 1000
