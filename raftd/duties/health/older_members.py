"""Stands in for the vitals of followers that send none: all below format level 9, and the first at it."""

from collections import deque
from collections.abc import Callable

from raftd.core.status import RaftStatus
from raftd.duties.health.waits import MEMORY_S, SAMPLE_S
from raftd.shared.backlog import Backlog
from raftd.shared.pb.peer_pb2 import Vitals


class OlderFollowers:
    """Goes by how long they take to acknowledge entries. They judge themselves, so none is overdue."""

    def __init__(self, knows_vitals: Callable[[int], bool]) -> None:
        self._knows_vitals = knows_vitals
        self._term = 0
        self._proposed = Backlog()
        self._ages_s: dict[int, deque[float]] = {}

    def sample(self, status: RaftStatus, now: float) -> None:
        """Call this on the leader every `SAMPLE_S`."""
        if status.term != self._term:
            self._term, self._proposed, self._ages_s = status.term, Backlog(), {}
        self._proposed.reach(status.last_index, now)
        before, self._ages_s = self._ages_s, {}
        for follower in status.followers:
            if not self._knows_vitals(member := follower.node_id):
                ages_s = self._ages_s[member] = before.get(member) or deque(maxlen=round(MEMORY_S / SAMPLE_S))
                ages_s.append(self._proposed.age_s(follower.match_index, now))

    def vitals(self) -> dict[int, Vitals]:
        return {
            member: Vitals(longest_wait_ms=round(1000 * max(ages_s)))
            for member, ages_s in self._ages_s.items()
        }
