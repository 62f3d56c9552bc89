"""Decides how long operations are held so that they can share a message."""

import math
from typing import Final

_PAUSE_MIN_S: Final = 0.001
BURST: Final = 4
"""The arrivals that make a pause repeat, and the fewest callers that are worth waiting for."""


class BatchDelay:
    """A message costs the cluster at least ten times as much as one more operation in it. So a batch that is
    smaller than expected is held while further operations keep arriving, as they do when many callers have
    just been answered, but for at most `hold_max_s`: independent calls would trickle in for ever.

    `due_at` is when to call `is_over`; infinite while nothing is held. Times are on Trio's clock.
    """

    def __init__(self, hold_max_s: float) -> None:
        self.due_at = self._latest_at = math.inf
        self._hold_max_s = hold_max_s
        self._count = 0
        self._answered_at = math.inf
        self._answer_s = 0.0
        """The moving average of the time until a message is answered, without the network's share."""

    def start(self, now: float, count: int) -> None:
        """Begin to hold `count` operations."""
        self._latest_at = now + self._hold_max_s
        self._pause(now, count)

    def is_over(self, now: float, count: int) -> bool:
        """True if the batch, which now has `count` operations, is to be sent."""
        if self.due_at <= now < self._latest_at and count >= self._count + BURST:
            self._pause(now, count)
        return now >= self.due_at

    def stop(self) -> None:
        self.due_at = math.inf

    def is_idle(self, now: float) -> bool:
        """True if the last answer is too old for its callers to be still expected."""
        return now - self._answered_at > self._hold_max_s

    def answered(self, now: float, busy_s: float) -> None:
        """Record how long a message took. The time on the network must not count, because larger batches
        would not shorten it."""
        self._answered_at = now
        self._answer_s += (min(max(busy_s, 0.0), 2 * self._hold_max_s) - self._answer_s) / 8

    def _pause(self, now: float, count: int) -> None:
        # A busy cluster, whose cost is mostly per message, gets fewer messages.
        self.due_at = min(now + max(_PAUSE_MIN_S, self._answer_s / 4), self._latest_at)
        self._count = count
