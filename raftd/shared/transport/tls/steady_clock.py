"""The time of day without the jumps of this machine's clock, for judging those who were let in already.

A clock that is set wrong for a while, on one machine or by one time server on all, would end every connection
of a cluster that is well. TLS itself judges new connections by the clock as it is.
"""

import time
from datetime import UTC, datetime
from typing import Final

from raftd.shared.log import get_logger

log = get_logger()

JUMP_S: Final = 60.0
"""A clock that is off by less is followed."""
JUMP_BELIEVED_S: Final = 3600.0
"""After so long, a time that the clock has jumped to counts."""


class SteadyWallClock:
    def __init__(self) -> None:
        self._booted_s = _booted_s()
        self._jumped_at_s: float | None = None

    def follow(self) -> None:
        """Compare with the clock; to be called every few seconds."""
        booted_s, now_s = _booted_s(), _since_boot_s()
        jump_s = booted_s - self._booted_s
        if abs(jump_s) >= JUMP_S:
            if self._jumped_at_s is None:
                self._jumped_at_s = now_s
                log.warning("the clock of this machine has jumped", seconds=round(jump_s))
            if now_s - self._jumped_at_s < JUMP_BELIEVED_S:
                return
        self._booted_s, self._jumped_at_s = booted_s, None

    def now(self) -> datetime:
        return datetime.fromtimestamp(self._booted_s + _since_boot_s(), UTC)


def _since_boot_s() -> float:
    # This clock also counts while the machine is suspended. On a Mac the other one does so.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _booted_s() -> float:
    """Return when the machine was started, by the clock as it is now."""
    return datetime.now(UTC).timestamp() - _since_boot_s()
