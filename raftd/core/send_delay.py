"""Delays and batches the entries for followers that the quorum does not need.

Each append costs a follower a turn, a sync and a reply, whatever its size. So an entry goes at once only to
the followers whose acknowledgements have committed the last one; the others get it a few ticks later, in a
batch. EPaxos calls sending only to a quorum "thrifty" (Moraru et al., SOSP 2013). There a lost message costs
a timeout; here it costs at most those few ticks. From time to time an entry goes to all, to find the fastest.

A follower that has forwarded a write needs its entry at once anyway. If no other entry is in flight, it is
the *substitute* for one of the fastest. On shared cores, that gives a lone client an eighth more puts in
plain Python; a gain in the compiled build is not confirmed.
"""

from collections.abc import Sequence
from typing import Final

RACE_INTERVALS: Final = 20
"""An entry goes to all followers at once when this many of the longest delays have passed since the last."""
LONE_ENTRY_TICKS: Final = 2
"""The delay if no more entries are expected. It only lets the quorum go first."""
SLOW_SUBSTITUTE_RACES: Final = 30
"""A substitute that was overtaken is tried again after this many entries have gone to all followers."""


class SendDelay:
    """Decides which followers' entries may be delayed; `Leader` does the sending."""

    __slots__ = (
        "_first_index",
        "_last_index",
        "_race_index",
        "_race_tick",
        "_relied_on",
        "_slow_substitutes",
        "_substitute",
        "_substitute_index",
        "_ticks",
        "due_tick",
    )

    def __init__(self, ticks: int) -> None:
        self._ticks = ticks
        self.due_tick = 0
        """The tick at which the current interval ends, and all followers are sent their missing entries."""
        self._first_index = self._last_index = 0
        """The entries of that interval."""
        self._race_index = self._race_tick = 0
        """The last entry that went to all followers, and when the next one will."""
        self._relied_on: Sequence[int] | None = None
        """The followers that get entries at once; None for all."""
        self._substitute = self._substitute_index = 0
        """The last substitute, and its entry."""
        self._slow_substitutes: dict[int, int] = {}
        """Those that a delayed follower has overtaken, and the races that each still has to sit out."""

    def begin(self, last_index: int, now: int, is_in_burst: bool) -> None:
        """Call this before sending entries up to `last_index`. A new entry starts an interval if none is
        running."""
        if now >= self.due_tick and last_index > self._last_index:
            self._first_index = self._last_index + 1
            self.due_tick = now + (self._ticks if is_in_burst else min(self._ticks, LONE_ENTRY_TICKS))
            if now >= self._race_tick:
                self._race_index, self._race_tick = last_index, now + RACE_INTERVALS * self._ticks
                self._relied_on = None
                slow = self._slow_substitutes.items()
                self._slow_substitutes = {peer: races - 1 for peer, races in slow if races > 1}
        self._last_index = last_index

    def substitute(self, voter: int, index: int) -> None:
        """Rely on a voter for the only uncommitted entry, which it gets at once in any case."""
        if self._relied_on and voter not in self._relied_on and voter not in self._slow_substitutes:
            self._substitute, self._substitute_index = voter, index

    def end(self) -> None:
        """End the current interval, and let the next entry go to all followers."""
        self.due_tick = self._race_tick = 0

    def on_committed(self, index: int, holders: Sequence[int], needed: int) -> None:
        """Record that entry `index` is committed, for which it took `needed` of the followers `holders`."""
        if index == self._substitute_index and self._relied_on is not None:
            if self._substitute not in holders:
                self._slow_substitutes[self._substitute] = SLOW_SUBSTITUTE_RACES
        elif index >= self._race_index:
            proven = [peer for peer in self._relied_on or () if peer in holders]
            self._relied_on = (proven + [peer for peer in holders if peer not in proven])[:needed]

    def may_delay(self, follower: int, next_index: int, now: int) -> bool:
        """True if this follower's entries from `next_index` on may be delayed."""
        if self._relied_on is None or now >= self.due_tick or next_index < self._first_index:
            return False
        has_substitute = self._last_index == self._substitute_index
        return follower not in (self._relied_on[:-1] if has_substitute else self._relied_on)
