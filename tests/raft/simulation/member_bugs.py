"""Broken variants of the core that change the members wrongly. Sections are those of the thesis."""

from collections.abc import Mapping
from typing import Any, ClassVar

from raftd.core.candidate import Candidate
from raftd.core.leader import Leader
from raftd.core.messages import EntryKind, RequestVoteReply
from raftd.core.proposal import ChangeInProgress, NotLeader, Overloaded, Proposed
from raftd.core.quorum import majority
from raftd.core.replica import Replica
from tests.raft.simulation.bug import Bug

CHANGES: Mapping[str, Any] = {"change_gap": 500, "newcomers": 12}


class _ChangesAtOnce(Leader):
    __slots__ = ()

    def _change_at_once(self, payload: bytes) -> Proposed | NotLeader | Overloaded:
        outcome = self.propose(payload, EntryKind.MEMBERSHIP)
        if isinstance(outcome, Proposed):
            self._replica.on_entries_appended(self._replica.log.entries_after(outcome.index - 1))
            self._update_members()
        return outcome


class _IgnoresTheLastChange(_ChangesAtOnce):
    __slots__ = ()

    def change_members(self, payload: bytes) -> Proposed | NotLeader | Overloaded | ChangeInProgress:
        return self._change_at_once(payload) if self._has_committed_in_term() else ChangeInProgress()


class MakesTwoChangesAtOnce(Bug):
    """Hazard 45, §4.1: the majorities before the first and after the second need not overlap."""

    focus: ClassVar[Mapping[str, Any]] = CHANGES
    leader_class = _IgnoresTheLastChange


class _IgnoresItsTerm(_ChangesAtOnce):
    __slots__ = ()

    def change_members(self, payload: bytes) -> Proposed | NotLeader | Overloaded | ChangeInProgress:
        is_last_committed = self._replica.members.changed_at <= self._replica.log.commit_index
        return self._change_at_once(payload) if is_last_committed else ChangeInProgress()


class ChangesBeforeItsNoop(Bug):
    """Hazard 42, the flaw of §4.1: another leader may have begun a change that this one does not know of."""

    focus: ClassVar[Mapping[str, Any]] = CHANGES
    leader_class = _IgnoresItsTerm


class _CommitsByLearners(Leader):
    __slots__ = ()

    def advance_commit(self) -> None:
        log, replica = self._replica.log, self._replica
        matched = [log.durable_index, *(progress.match_index for progress in self.progress.values())]
        index = sorted(matched, reverse=True)[majority(len(replica.voters)) - 1]
        if index > log.commit_index and index >= self._noop_index:
            log.commit_to(index)


class CountsLearnersForCommits(Bug):
    focus: ClassVar[Mapping[str, Any]] = CHANGES
    leader_class = _CommitsByLearners


class CountsLearnersForElections(Bug):
    seeds_max = 150
    focus: ClassVar[Mapping[str, Any]] = CHANGES

    def _on_request_vote_reply(self, candidate: Candidate, sender: int, message: RequestVoteReply) -> None:
        if message.granted:
            candidate._granted.add(sender)
        super()._on_request_vote_reply(candidate, sender, message)


class _ContentWithLearners(Leader):
    __slots__ = ()

    def has_quorum_contact(self) -> bool:
        now, timeout = self._replica.now, self._replica.config.election_timeout_ticks
        contacts = [now, *(progress.last_contact for progress in self.progress.values())]
        return now - sorted(contacts, reverse=True)[majority(len(self._replica.voters)) - 1] < timeout


class CountsLearnersForContact(Bug):
    """§6.2: such a leader stays though it can commit nothing."""

    focus: ClassVar[Mapping[str, Any]] = CHANGES
    leader_class = _ContentWithLearners


class _WaitsForTheCommit(Replica):
    __slots__ = ()

    @property
    def voters(self) -> tuple[int, ...]:
        committed = [it for index, it in self.members._changes if index <= self.log.commit_index]
        return committed[-1].voters


class _TakesCommittedMembers(Leader):
    __slots__ = ()

    def advance_commit(self) -> None:
        self._update_members()
        super().advance_commit()


class CountsNewMembersOnceCommitted(Bug):
    """§4.1: a change counts from the moment at which it is appended."""

    focus: ClassVar[Mapping[str, Any]] = CHANGES
    replica_class = _WaitsForTheCommit
    leader_class = _TakesCommittedMembers


class HearsRemovedMembers(Bug):
    """Hazard 49, §4.2.3: they no longer hear the leader, and raise the term again and again."""

    focus: ClassVar[Mapping[str, Any]] = {**CHANGES, "refuses_removed": False}

    def _has_live_leader(self) -> bool:
        return False

    def _become_pre_candidate(self) -> None:
        self._become_candidate(leadership_transfer=False)


class IgnoresALeaderThatItWantedToRemove(Bug):
    """A change that is not committed may be cut, and by the very member that it removes."""

    first_seed = 10_022
    focus: ClassVar[Mapping[str, Any]] = {**CHANGES, "faults": ("depose leader",)}

    def _may_be_member(self, unknown: int) -> bool:
        return unknown in self._admitted_peers


MEMBER_BUGS: tuple[type[Bug], ...] = (
    MakesTwoChangesAtOnce,
    ChangesBeforeItsNoop,
    CountsLearnersForCommits,
    CountsLearnersForElections,
    CountsLearnersForContact,
    CountsNewMembersOnceCommitted,
    HearsRemovedMembers,
    IgnoresALeaderThatItWantedToRemove,
)
