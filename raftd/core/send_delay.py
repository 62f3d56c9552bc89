"""Delays and batches the entries for followers that the quorum does not need.

Each append costs a follower a turn, a sync and a reply, whatever its size. So an entry goes at once only to
the followers whose acknowledgements committed the previous entry; the others get it a few ticks later, in a
batch. EPaxos calls sending only to a quorum "thrifty" (Moraru et al., SOSP 2013). In EPaxos a lost message
costs a timeout; here it costs at most those few ticks. From time to time an entry goes to all followers at
once, in a *race* that finds the fastest ones. An *interval* is the time during which entries are collected
into one batch.
"""

from collections.abc import Sequence
from typing import Final

RACE_INTERVALS: Final = 20
"""The time between two races, as a multiple of the longest delay."""
LONE_ENTRY_TICKS: Final = 2
"""The delay if no more entries are expected. Its only purpose is to let the quorum get the entry first."""


class SendDelay:
    """Decides which followers' entries may be delayed; `Leader` does the sending."""

    __slots__ = (
        "_first_index",
        "_last_index",
        "_race_index",
        "_race_tick",
        "_relied_on",
        "_ticks",
        "due_tick",
    )

    def __init__(self, ticks: int) -> None:
        self._ticks = ticks
        self.due_tick = 0
        """The tick at which the current interval ends, and all followers are sent their missing entries."""
        self._first_index = self._last_index = 0
        """The first and last entry of the current interval."""
        self._race_index = self._race_tick = 0
        """The entry of the last race, and the tick from which the next race is due."""
        self._relied_on: Sequence[int] | None = None
        """The followers that get entries at once; None for all."""

    def begin(self, last_index: int, now: int, is_in_burst: bool) -> None:
        """Call this before sending entries up to `last_index`. A new entry starts an interval if none is
        running."""
        if now >= self.due_tick and last_index > self._last_index:
            self._first_index = self._last_index + 1
            self.due_tick = now + (self._ticks if is_in_burst else min(self._ticks, LONE_ENTRY_TICKS))
            if now >= self._race_tick:
                self._race_index, self._race_tick = last_index, now + RACE_INTERVALS * self._ticks
                self._relied_on = None
        self._last_index = last_index

    def end(self) -> None:
        """End the current interval, and let the next entry go to all followers."""
        self.due_tick = self._race_tick = 0

    def on_committed(self, index: int, holders: Sequence[int], needed: int) -> None:
        """Record that entry `index` is committed. `holders` are the followers that have it, and the quorum
        required `needed` of them."""
        # An entry from before the last race says nothing about who has won that race.
        if index >= self._race_index:
            still_fast = [peer for peer in self._relied_on or () if peer in holders]
            self._relied_on = (still_fast + [peer for peer in holders if peer not in still_fast])[:needed]

    def may_delay(self, follower: int, next_index: int, now: int) -> bool:
        """True if this follower's entries from `next_index` on may be delayed."""
        return (
            self._relied_on is not None
            and follower not in self._relied_on
            and now < self.due_tick
            and next_index >= self._first_index
        )
