"""A wall clock that ignores jumps, for checking the certificates of established connections.

Otherwise a clock that is briefly wrong, on one machine or through a shared time server on all, would close
every connection of a healthy cluster. TLS itself checks new connections against the system clock.
"""

import time
from datetime import UTC, datetime
from typing import Final

from raftd.shared.log import get_logger

log = get_logger()

JUMP_S: Final = 60.0
"""Smaller adjustments are followed at once."""
JUMP_ACCEPTED_S: Final = 3600.0
"""A jump is accepted once it has lasted this long."""


class SteadyWallClock:
    """Computes the time of day as the boot time plus the time since the boot. A jump of the system clock
    shows as a change of the boot time, which is adopted only once it has lasted."""

    def __init__(self) -> None:
        self._booted_s = _booted_s()
        self._jumped_at_s: float | None = None

    def follow(self) -> None:
        """Compare with the system clock. Call this every few seconds."""
        booted_s, now_s = _booted_s(), _since_boot_s()
        jump_s = booted_s - self._booted_s
        if abs(jump_s) >= JUMP_S:
            if self._jumped_at_s is None:
                self._jumped_at_s = now_s
                log.warning("the system clock has jumped", seconds=round(jump_s))
            if now_s - self._jumped_at_s < JUMP_ACCEPTED_S:
                return
        self._booted_s, self._jumped_at_s = booted_s, None

    def now(self) -> datetime:
        return datetime.fromtimestamp(self._booted_s + _since_boot_s(), UTC)


def _since_boot_s() -> float:
    # CLOCK_BOOTTIME keeps counting during suspend; on macOS, CLOCK_MONOTONIC does.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _booted_s() -> float:
    """Return the boot time according to the current system clock."""
    return datetime.now(UTC).timestamp() - _since_boot_s()
