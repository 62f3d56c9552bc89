"""Decides how long operations are held so that they can share a message.

Each log entry has a fixed cost on every node. A lone call leaves at once. Under load, a call waits 1 ms or a
quarter of the cluster's service time, and up to 20 ms during a burst. The network's time does not count, so a
slow link has several batches in flight.
"""

import math
from collections.abc import Callable
from typing import Final

_PAUSE_MIN_S: Final = 0.001
BURST: Final = 4
"""If this many operations arrive during a pause, the pause is repeated. Fewer callers than this are not worth
waiting for."""
_MESSAGES_IN_FLIGHT: Final = 4
"""With very many callers, their commands are spread over this many messages, to keep every server busy."""


class BatchDelay:
    """The timer of a batch that is being collected. A message costs the cluster at least ten times as much as
    one more operation in it. So a batch that is smaller than expected is held back while further operations
    keep arriving, as they do when many callers have just been answered, but for at most `hold_max_s`:
    independent calls would trickle in for ever.

    `due_at` is when to call `is_over`; infinite while nothing is held. Times are on Trio's clock.
    """

    def __init__(self, hold_max_s: float) -> None:
        self.due_at = self._hold_ends_at = math.inf
        self._hold_max_s = hold_max_s
        self._count_at_pause = 0
        self._answered_at = math.inf
        self._answer_s = 0.0
        """The moving average of the time until a message is answered, without the network's share."""

    def start(self, now: float, count: int) -> None:
        """Begin to hold `count` operations."""
        self._hold_ends_at = now + self._hold_max_s
        self._begin_pause(now, count)

    def is_over(self, now: float, count: int) -> bool:
        """True if the batch, which now has `count` operations, is to be sent."""
        if self.due_at <= now < self._hold_ends_at and count >= self._count_at_pause + BURST:
            self._begin_pause(now, count)
        return now >= self.due_at

    def stop(self) -> None:
        self.due_at = math.inf

    def is_idle(self, now: float) -> bool:
        """True if the last answer is too old for its callers to be still expected."""
        return now - self._answered_at > self._hold_max_s

    def on_answered(self, now: float, busy_s: float) -> None:
        """Record how long a message took. The time on the network must not count, because larger batches
        would not shorten it."""
        self._answered_at = now
        self._answer_s += (min(max(busy_s, 0.0), 2 * self._hold_max_s) - self._answer_s) / 8

    def _begin_pause(self, now: float, count: int) -> None:
        # A busy cluster, whose cost is mostly per message, gets fewer messages.
        self.due_at = min(now + max(_PAUSE_MIN_S, self._answer_s / 4), self._hold_ends_at)
        self._count_at_pause = count


class CommandBatching:
    """Decides when unsent commands are worth a message: Nagle's algorithm, counted in commands. A lone
    command is not delayed, a few callers share few messages, and very many keep every server busy.

    A message is always sent once it has `worth` commands. `network_s` returns the network's share of the time
    for a write.
    """

    def __init__(self, hold_max_s: float, worth: int, network_s: Callable[[], float] | None) -> None:
        self.delay = BatchDelay(hold_max_s)
        self._worth = worth
        self._network_s = network_s
        self._returning_callers = 0
        """The callers in other processes that were answered since the last message, and may call again."""
        self._timed_at, self._ahead_of_timed = math.inf, 0
        """One message at a time is timed: when it was sent, and how many commands were in flight before
        it."""

    def is_due(self, unsent: int, in_flight: int) -> bool:
        """True if the unsent commands are as many as all other active callers, or are a full batch."""
        callers = in_flight + self._returning_callers if self.is_expecting_callers else in_flight
        full_batch = max(self._worth, in_flight // _MESSAGES_IN_FLIGHT)
        return unsent > 0 and unsent >= min(callers, full_batch)

    @property
    def is_expecting_callers(self) -> bool:
        """True if enough callers were just answered that the next message should wait for them. Fewer than a
        burst do not count, or independent callers would wait for each other."""
        return self._returning_callers >= BURST

    def on_caller_answered(self) -> None:
        """Record that a caller in another process has its answer, and may call again soon."""
        self._returning_callers += 1

    def forget_callers_if_idle(self, now: float) -> None:
        if self.delay.is_idle(now):
            self._returning_callers = 0

    def on_sent(self, now: float, ahead: int) -> None:
        """Record a message with commands, which follows `ahead` commands in flight."""
        self._returning_callers = 0
        if self._timed_at == math.inf:
            self._timed_at, self._ahead_of_timed = now, ahead

    def on_answered(self, now: float, count: int) -> None:
        """Record that `count` commands have their results. The timed message is answered once more commands
        have ended than were ahead of it."""
        self._ahead_of_timed -= count
        if self._ahead_of_timed < 0 and self._timed_at != math.inf:
            network_s = 0.0 if self._network_s is None else self._network_s()
            self.delay.on_answered(now, now - self._timed_at - network_s)
            self._timed_at = math.inf

    def on_stream_ended(self) -> None:
        self._timed_at, self._returning_callers = math.inf, 0
