"""Delays and batches the entries for followers that the quorum does not need.

Each append costs a follower a turn, a sync and a reply, whatever its size. So under steady load, one entry
every few ticks goes to all followers. The entries in between go only to the followers whose acknowledgements
committed that one; the others get them later, in a batch. EPaxos calls sending only to a quorum "thrifty"
(Moraru et al., SOSP 2013). There a lost message costs a timeout; here it costs at most the rest of those few
ticks.
"""

from collections.abc import Sequence


class SendDelay:
    """Decides which followers' entries may be delayed; `Leader` does the sending."""

    __slots__ = ("_index", "_relied_on", "_ticks", "due_tick")

    def __init__(self, ticks: int) -> None:
        self._ticks = ticks
        self.due_tick = 0
        """The tick at which all followers are sent their missing entries."""
        self._index = 0
        """The last entry that went to all followers."""
        self._relied_on: Sequence[int] | None = None
        """The followers that get entries at once; None for all."""

    def begin(self, last_index: int, now: int) -> None:
        """Call this before sending entries up to `last_index`. It starts a new interval if one is due."""
        if now >= self.due_tick and last_index > self._index:
            self._index = last_index
            self._relied_on = None
            self.due_tick = now + self._ticks

    def committed(self, index: int, holders: Sequence[int]) -> None:
        """Record that `holders` committed entry `index`. If it was sent to all followers at once, they are
        the fastest."""
        if self._relied_on is None and index >= self._index:
            self._relied_on = holders

    def may_delay(self, follower: int, now: int) -> bool:
        """True if this follower's entries may be delayed."""
        return self._relied_on is not None and now < self.due_tick and follower not in self._relied_on
