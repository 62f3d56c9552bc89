"""Counts a large transfer as contact between the leader and a follower.

Heartbeats have connections of their own, but on a slow link they wait in the same network queue as the
entries, or are dropped from that queue. An election would only start the transfer over.

As a result, a leader with a slow link remains the leader, and all writes are slow, unless the link drops the
followers' replies for an election timeout.
"""

from collections.abc import Callable
from typing import Final

from raftd.core.raft import Raft
from raftd.core.ready import Role

PROGRESS_BYTES: Final = 1500
"""Fewer bytes than this do not count as progress: they may be pings, or the small messages with which a
connection begins."""


class Transfers:
    """Tells Raft when data is moving to or from a *quiet* peer, one that has sent no message lately.
    `bytes_from` and `bytes_to` return totals that grow while data move from and to a peer."""

    def __init__(self, raft: Raft, bytes_from: Callable[[int], int], bytes_to: Callable[[int], int]) -> None:
        self._raft = raft
        self._bytes_from = bytes_from
        self._bytes_to = bytes_to
        self._totals: dict[int, int] = {}
        """For each quiet peer: its byte count when it became quiet, or when its last progress was
        reported."""

    def sample(self) -> None:
        """Call this after Raft's clock has advanced, and before its timers fire."""
        quiet = self._raft.quiet_peers()
        if not quiet and not self._totals:
            return
        before, self._totals = self._totals, {}
        for peer in quiet:
            # A follower only counts incoming data. Its own uploads say little about the leader's process.
            total = self._bytes_from(peer) + (self._bytes_to(peer) if self._raft.role is Role.LEADER else 0)
            baseline = min(before.get(peer, total), total)  # a new connection counts from 0
            if total >= baseline + PROGRESS_BYTES:
                self._raft.on_data_progress(peer)
            else:
                self._totals[peer] = baseline
