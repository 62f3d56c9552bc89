"""A leader's view of one follower's log, with flow control for the appends to it.

This module only tracks indexes; `Leader` does the sending.
"""

from collections import deque
from enum import Enum


class ProgressState(Enum):
    """How the leader sends entries to a follower."""

    PROBE = "probe"
    """The point where the logs diverge is unknown, so one append is sent at a time until one is accepted."""
    REPLICATE = "replicate"
    """Appends are pipelined, up to the in-flight limits."""
    SNAPSHOT = "snapshot"
    """The entries that the follower needs have been trimmed. The leader only probes periodically, to see
    whether it has installed a snapshot."""


class Progress:
    """Figure 2's nextIndex and matchIndex, and the appends in flight.

    Invariants: match_index < next_index; match_index starts at 0 in each term, and never decreases even if
    replies are reordered.
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "_probe_end",
        "_probe_sent",
        "commit_sent",
        "confirmed_round",
        "has_waiting_clients",
        "last_contact",
        "last_progress_tick",
        "log_read_limit",
        "match_index",
        "max_inflight",
        "max_inflight_bytes",
        "next_index",
        "prev_term",
        "state",
        "urgent_until",
    )

    def __init__(self, next_index: int, max_inflight: int, max_inflight_bytes: int, now: int) -> None:
        self.state = ProgressState.PROBE
        self.match_index = 0
        self.next_index = next_index
        self.prev_term = 0
        """While an append is in flight: the term of the entry before `next_index`, which may have left the
        leader's memory."""
        self.max_inflight = max_inflight
        self.max_inflight_bytes = max_inflight_bytes
        self._inflight: deque[tuple[int, int]] = deque()
        """The last index and the size of each unacknowledged append."""
        self._inflight_bytes = 0
        self._probe_sent = False
        self._probe_end = next_index
        """The lowest match index that a successful reply to the current probe can report."""
        self.commit_sent = 0
        """The commit index last sent to this follower."""
        self.confirmed_round = 0
        """The newest heartbeat round that this follower has answered."""
        self.has_waiting_clients = False
        """True if the follower has reported reads or watches that are waiting for commits."""
        self.urgent_until = 0
        """Until this tick the follower's entries are not delayed, because writes that it has forwarded wait
        for them."""
        self.last_contact = now
        """The tick at which a reply of this term last arrived, for CheckQuorum."""
        self.last_progress_tick = now
        """The tick at which an append was last acknowledged, or was sent with none in flight."""
        self.log_read_limit: int | None = None
        """While entries are being loaded from disk for this follower: the last index that may be sent from
        them."""

    @property
    def inflight(self) -> int:
        return len(self._inflight)

    def may_send(self, last_index: int) -> bool:
        if self.log_read_limit is not None:
            return False
        if self.state is ProgressState.REPLICATE:
            return self.next_index <= last_index and self.has_capacity()
        return not self._probe_sent

    def has_been_sent(self, last_index: int) -> bool:
        """True if all entries up to `last_index` have been sent."""
        return self.state is ProgressState.REPLICATE and self.next_index > last_index

    def has_capacity(self) -> bool:
        return len(self._inflight) < self.max_inflight and self._inflight_bytes < self.max_inflight_bytes

    def on_sent(self, last_index: int, size_bytes: int, now: int) -> None:
        """Record that an append ending at `last_index` has been sent."""
        if self.state is ProgressState.PROBE:
            self._probe_sent = True
            self._probe_end = last_index
            self.last_progress_tick = now
            return
        if not self._inflight:
            self.last_progress_tick = now
        self._inflight.append((last_index, size_bytes))
        self._inflight_bytes += size_bytes
        self.next_index = last_index + 1

    def on_probed(self, now: int) -> None:
        """Record that an empty append has followed those in flight."""
        self._probe_end = self.next_index - 1
        self.last_progress_tick = now

    def acknowledge(self, match_index: int, now: int) -> bool:
        """Record that the follower has all entries up to `match_index`. Return True if the match index
        advanced."""
        self.last_progress_tick = now
        inflight = self._inflight
        while inflight and inflight[0][0] <= match_index:
            _, size_bytes = inflight.popleft()
            self._inflight_bytes -= size_bytes
        has_advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.state is ProgressState.REPLICATE:
            self.next_index = max(self.next_index, self.match_index + 1)
        elif has_advanced or match_index >= self._probe_end:
            # A late reply must not end the probing: each one would start a new series of appends, whose
            # replies would multiply.
            self.state = ProgressState.REPLICATE
            self.next_index = self.match_index + 1
        return has_advanced

    def is_current_rejection(self, rejected_index: int) -> bool:
        """True if a rejection is for an append now in flight. Acting on a stale one would stall
        replication."""
        if self.state is ProgressState.REPLICATE:
            return self.match_index < rejected_index < self.next_index
        return rejected_index == self.next_index - 1 and rejected_index > self.match_index

    def is_stalled(self, now: int, retry_ticks: int) -> bool:
        is_waiting = bool(self._inflight) if self.state is ProgressState.REPLICATE else self._probe_sent
        return is_waiting and now - self.last_progress_tick >= retry_ticks

    def probe_from(self, next_index: int) -> None:
        """Start probing at `next_index`, and discard the appends in flight."""
        assert next_index > self.match_index, f"next {next_index}, but matched up to {self.match_index}"
        self.state = ProgressState.PROBE
        self.next_index = next_index
        self._inflight.clear()
        self._inflight_bytes = 0
        self._probe_sent = False
        self._probe_end = next_index

    def probe_again(self) -> None:
        """Probe again, because messages in flight may be lost. A search for the point of divergence resumes
        where it was."""
        self.probe_from(self.match_index + 1 if self.state is ProgressState.REPLICATE else self.next_index)

    def await_snapshot(self, now: int) -> None:
        """Record that the entry at `next_index` has been trimmed, and that the follower has been notified."""
        self.probe_from(self.next_index)
        self.state = ProgressState.SNAPSHOT
        self._probe_sent = True
        self.last_progress_tick = now
