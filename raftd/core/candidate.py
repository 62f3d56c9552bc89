"""The two stages of an election: the PreVote (thesis §9.6) and the vote (§5.2).

These classes request and count votes; `Raft` acts on the result.
"""

from typing import Final

from raftd.core.messages import RequestVote
from raftd.core.quorum import majority
from raftd.core.ready import Role
from raftd.core.replica import Replica


class _Campaign:
    """The votes granted in one stage, and the deadline for that stage."""

    __slots__ = ("_granted", "_replica", "deadline")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        assert replica.is_voter, f"{replica.node_id:x} campaigns, but is not among {replica.voters}"
        self._granted = {replica.node_id}
        self.deadline = replica.now + replica.election_timeout()

    def has_won(self) -> bool:
        return len(self._granted) >= majority(len(self._replica.voters))

    def on_granted(self, voter: int) -> None:
        """Count a vote, once per voter. A learner's vote does not count. Neither does the vote of a member
        whose log was known to be ahead of this node's: that member can only have granted the vote because it
        has lost entries."""
        replica, log = self._replica, self._replica.log
        if replica.known_logs.reached_beyond(voter, log.last_index, log.last_term):
            replica.ignore("vote of a member that has lost entries")
        elif voter in replica.voters:
            self._granted.add(voter)


class PreCandidate(_Campaign):
    """Runs a PreVote without incrementing its term, so that a partitioned node does not depose a healthy
    leader when it returns.

    `election` is this node's timed-out election for the current term, if there is one. Votes for that
    election still count, because voters with slow disks may need longer than any timeout to send them.
    """

    role: Final = Role.PRE_CANDIDATE
    __slots__ = ("election",)

    def __init__(self, replica: Replica, election: Candidate | None) -> None:
        super().__init__(replica)
        self.election = election

    def ask_all(self) -> None:
        for peer in self._replica.peers:
            self.ask(peer)

    def ask(self, peer: int) -> None:
        self._replica.send(peer, self._request())

    def is_equal(self, rival: RequestVote) -> bool:
        """True if the rival is campaigning for the same term with the same log."""
        return rival == self._request()

    def is_ahead_of(self, rival: RequestVote) -> bool:
        """True if the rival's log is too far behind to get this node's vote."""
        return not self._replica.log.is_up_to_date(rival.last_log_index, rival.last_log_term)

    def _request(self) -> RequestVote:
        log = self._replica.log
        return RequestVote(self._replica.term + 1, log.last_index, log.last_term, True, False)


class Candidate(_Campaign):
    """§5.2: has incremented its term and voted for itself. Both are persisted before any request is sent."""

    role: Final = Role.CANDIDATE
    __slots__ = ()

    def retry_within(self, ticks: int) -> None:
        """Give up after `ticks`, plus the time that the other voters may still need for their syncs."""
        self.deadline = min(self.deadline, self._replica.now + ticks + self._replica.last_sync_ticks)

    def on_written(self) -> None:
        """Extend the deadline now that the term and vote are on disk. The vote requests were held back until
        now, and the voters' disks are probably as slow as this node's."""
        self.deadline = max(self.deadline, self._replica.now + 2 * self._replica.last_sync_ticks)

    def ask_all(self, leadership_transfer: bool) -> None:
        log = self._replica.log
        request = RequestVote(self._replica.term, log.last_index, log.last_term, False, leadership_transfer)
        for peer in self._replica.peers:
            self._replica.send_after_write(peer, request)
