"""A leader's knowledge of one follower's log, and the pace at which the leader may send.

This module counts indexes only; `Leader` does the sending.
"""

from collections import deque
from enum import Enum


class ProgressState(Enum):
    """The way in which the leader sends entries to a follower."""

    PROBE = "probe"
    """The place where the logs part is not known: one append at a time is sent, until one is accepted."""
    REPLICATE = "replicate"
    """Appends are sent ahead of their acknowledgements, up to a bound."""
    SNAPSHOT = "snapshot"
    """The log no longer has what the follower needs next. Nothing is appended, but now and then the leader
    asks how far it is: it may have installed a snapshot."""


class Progress:
    """Figure 2's nextIndex and matchIndex, and what is in flight.

    Invariants: match_index < next_index; match_index never falls (hazard 21) and starts at 0 with each term
    (hazard 24).
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "_probe_end",
        "_probe_sent",
        "commit_sent",
        "confirmed_round",
        "is_awaited",
        "last_contact",
        "last_movement",
        "log_read_limit",
        "match_index",
        "max_inflight",
        "max_inflight_bytes",
        "next_index",
        "state",
    )

    def __init__(self, next_index: int, max_inflight: int, max_inflight_bytes: int, now: int) -> None:
        self.state = ProgressState.PROBE
        self.match_index = 0
        self.next_index = next_index
        self.max_inflight = max_inflight
        self.max_inflight_bytes = max_inflight_bytes
        self._inflight: deque[tuple[int, int]] = deque()
        """The last index and the bytes of each append that is not acknowledged."""
        self._inflight_bytes = 0
        self._probe_sent = False
        self._probe_end = next_index
        """What the answer to the present probe says at least."""
        self.commit_sent = 0
        """The commit index that this follower has been told of."""
        self.confirmed_round = 0
        """The newest heartbeat round it has answered."""
        self.is_awaited = False
        """True if somebody at this follower waits for committed entries, as far as it has said."""
        self.last_contact = now
        """The tick at which a reply of this term last arrived, for CheckQuorum."""
        self.last_movement = now
        """The tick at which an append was last acknowledged, or sent after a silence."""
        self.log_read_limit: int | None = None
        """While entries are being loaded for it: the last index that such a load may carry."""

    @property
    def inflight(self) -> int:
        return len(self._inflight)

    def may_send(self, last_index: int) -> bool:
        if self.log_read_limit is not None:
            return False
        if self.state is ProgressState.REPLICATE:
            return self.next_index <= last_index and self.has_room()
        return not self._probe_sent

    def has_been_sent(self, last_index: int) -> bool:
        """True if all entries up to `last_index` have been sent."""
        return self.state is ProgressState.REPLICATE and self.next_index > last_index

    def has_room(self) -> bool:
        return len(self._inflight) < self.max_inflight and self._inflight_bytes < self.max_inflight_bytes

    def sent(self, last_index: int, size_bytes: int, now: int) -> None:
        """Note that an append that ends with `last_index` has been sent."""
        if self.state is ProgressState.PROBE:
            self._probe_sent = True
            self._probe_end = last_index
            self.last_movement = now
            return
        if not self._inflight:
            self.last_movement = now
        self._inflight.append((last_index, size_bytes))
        self._inflight_bytes += size_bytes
        self.next_index = last_index + 1

    def acknowledge(self, match_index: int, now: int) -> bool:
        """Note that the follower holds all entries up to `match_index`. Return True if that is news; late
        replies are not."""
        self.last_movement = now
        inflight = self._inflight
        while inflight and inflight[0][0] <= match_index:
            _, size_bytes = inflight.popleft()
            self._inflight_bytes -= size_bytes
        is_news = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.state is ProgressState.REPLICATE:
            self.next_index = max(self.next_index, self.match_index + 1)
        elif is_news or match_index >= self._probe_end:
            # Not for a late answer: each would start a new series of appends, and these bring new answers
            # (hazard 96).
            self.state = ProgressState.REPLICATE
            self.next_index = self.match_index + 1
        return is_news

    def is_current_rejection(self, rejected_index: int) -> bool:
        """True if a refusal concerns an append that is in flight now, and not an earlier one (hazard 25)."""
        if self.state is ProgressState.REPLICATE:
            return self.match_index < rejected_index < self.next_index
        return rejected_index == self.next_index - 1 and rejected_index > self.match_index

    def is_stalled(self, now: int, retry_ticks: int) -> bool:
        is_waiting = bool(self._inflight) if self.state is ProgressState.REPLICATE else self._probe_sent
        return is_waiting and now - self.last_movement >= retry_ticks

    def probe_from(self, next_index: int) -> None:
        """Ask at `next_index` whether the logs agree; appends in flight no longer count."""
        assert next_index > self.match_index, f"next {next_index}, but matched up to {self.match_index}"
        self.state = ProgressState.PROBE
        self.next_index = next_index
        self._inflight.clear()
        self._inflight_bytes = 0
        self._probe_sent = False
        self._probe_end = next_index

    def probe_again(self) -> None:
        """Ask again, because messages in flight may be lost. A search for the place where the logs part
        continues where it was."""
        self.probe_from(self.match_index + 1 if self.state is ProgressState.REPLICATE else self.next_index)

    def await_snapshot(self, now: int) -> None:
        """Note that the log no longer has the entry at `next_index`, of which the follower has been told."""
        self.probe_from(self.next_index)
        self.state = ProgressState.SNAPSHOT
        self._probe_sent = True
        self.last_movement = now
