"""Broken variants of the core and of its disk: each brings back one bug that a Raft has really had. The
simulation must catch them all.

The numbers are those of the hazards.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from raftd.core.candidate import Candidate
from raftd.core.follower import Follower
from raftd.core.leader import Leader
from raftd.core.log import Log
from raftd.core.messages import (
    AppendEntriesReply,
    Entry,
    HardState,
    HeartbeatReply,
    LogStart,
    Message,
    RequestVote,
    RequestVoteReply,
)
from raftd.core.progress import Progress
from raftd.core.quorum import reached_by_majority
from raftd.core.ready import Ready
from raftd.core.replica import Replica
from raftd.kv.applied import Applied
from raftd.kv.evaluate.evaluator import Evaluator
from tests.raft.simulation.bug import Bug
from tests.raft.simulation.disk import Disk, Snapshot
from tests.raft.simulation.member_bugs import MEMBER_BUGS


class _CountsPriorTerms(Leader):
    __slots__ = ()

    def advance_commit(self) -> None:
        matched = [progress.match_index for progress in self.progress.values()]
        index = reached_by_majority([*matched, self._replica.log.durable_index])
        if index > self._replica.log.commit_index:
            self._replica.log.commit_to(index)


class CommitsPriorTermsByCounting(Bug):
    """Hazard 20, Figure 8."""

    seeds_max = 150
    leader_class = _CountsPriorTerms


class _CountsOwnMemory(Leader):
    __slots__ = ()

    def advance_commit(self) -> None:
        matched = [progress.match_index for progress in self.progress.values()]
        index = reached_by_majority([*matched, self._replica.log.last_index])
        if index > self._replica.log.commit_index and index >= self._noop_index:
            self._replica.log.commit_to(index)


class CommitsBeforeItsOwnSync(Bug):
    """Hazard 32: the leader counts itself before its disk has the entry."""

    leader_class = _CountsOwnMemory


class DoesNotPersistItsVote(Bug):
    """Hazard 2."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.hard_state is not None:
            ready.hard_state = HardState(ready.hard_state.term, None)
        return ready


class _DoesNotWait(Replica):
    __slots__ = ()

    def send_after_write(self, to: int, message: Message) -> None:
        self.send(to, message)


class RepliesBeforeItsWrite(Bug):
    """Hazard 4."""

    replica_class = _DoesNotWait


class VotesTwiceInATerm(Bug):
    """Hazard 5."""

    seeds_max = 150

    def _on_request_vote(self, sender: int, message: RequestVote) -> None:
        replica = self._replica
        granted = replica.log.is_up_to_date(message.last_log_index, message.last_log_term)
        if granted and isinstance(self._role, Follower):
            replica.hard_state = HardState(replica.term, sender)
        replica.send_after_write(sender, RequestVoteReply(replica.term, granted, False))


class ForgetsItsVoteWhenItStepsDown(Bug):
    """Hazard 3: within the term."""

    seeds_max = 150

    def _become_follower(self, term: int, leader: int | None, wait_ticks: int | None = None) -> None:
        super()._become_follower(term, leader, wait_ticks)
        self._replica.hard_state = HardState(self._replica.term, None)


class _TrustsAnyLog(Log):
    __slots__ = ()

    def is_up_to_date(self, last_log_index: int, last_log_term: int) -> bool:
        return True


class VotesForAStaleLog(Bug):
    """§5.4.1."""

    seeds_max = 150
    log_class = _TrustsAnyLog


class WinsByAMinority(Bug):
    """Election Safety: one vote beside its own suffices, whatever the size of the cluster."""

    seeds_max = 150

    def _on_request_vote_reply(self, candidate: Candidate, sender: int, message: RequestVoteReply) -> None:
        if message.granted:
            for peer in self._replica.peers:
                candidate.on_granted(peer)
        super()._on_request_vote_reply(candidate, sender, message)


class _ServesAtOnce(Leader):
    __slots__ = ()

    def read_index(self, token: int) -> None:
        self._replica.finish_read(token, self._replica.log.commit_index)


class ServesReadsWithoutARound(Bug):
    """Hazard 38: a leader that was replaced answers from its own state."""

    seeds_max = 150
    leader_class = _ServesAtOnce


class _ServesBeforeNoop(Leader):
    __slots__ = ()

    def _has_committed_in_term(self) -> bool:
        return True


class ServesReadsBeforeItsNoop(Bug):
    """Hazard 36."""

    seeds_max = 150
    leader_class = _ServesBeforeNoop


class _TakesAnyRound(Leader):
    __slots__ = ()

    def on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        super().on_heartbeat_reply(sender, HeartbeatReply(message.term, self._read_rounds.last_round))


class TakesALateAnswerForTheNewestRound(Bug):
    """Hazard 37: it takes an answer from before the leader was replaced, and a read in just that moment."""

    seeds_max = 500
    focus: ClassVar[Mapping[str, Any]] = {
        "faults": ("depose leader",),
        "election_timeout_ticks": 60,
        "heartbeat_ticks": 6,
        "fault_gap": 9000,
        "repair_after": 12000,
        "stragglers": 0.2,
        "ordered_links": False,
        "cut_drops_in_flight": False,
        "read_share": 0.5,
        "client_gap": 80,
    }
    leader_class = _TakesAnyRound


class _AnswersItself(Follower):
    __slots__ = ()

    def read_index(self, token: int) -> None:
        self._replica.finish_read(token, self._replica.log.commit_index)


class FollowerReadsWithoutAsking(Bug):
    follower_class = _AnswersItself


class _TakesLastWord(Progress):
    __slots__ = ()

    def acknowledge(self, match_index: int, now: int) -> bool:
        self.match_index = match_index
        return super().acknowledge(match_index, now)


class MatchIndexMovesBack(Bug):
    """Hazard 21: on reordered replies."""

    progress_class = _TakesLastWord


class _MatchesByHeartbeat(Leader):
    __slots__ = ()

    def on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        super().on_heartbeat_reply(sender, message)
        self.progress[sender].acknowledge(self._replica.log.last_index, self._replica.now)
        self.advance_commit()


class TakesAHeartbeatReplyForAMatch(Bug):
    """Hazard 23."""

    leader_class = _MatchesByHeartbeat


class _AlwaysCuts(Log):
    __slots__ = ()

    def merge(self, entries: Sequence[Entry]) -> int | None:
        if not entries:
            return None
        first_index = entries[0].index
        cut = first_index if first_index <= self.last_index else None
        if cut is not None:
            self._truncate_from(cut)
        self.append(entries)
        return cut


class CutsItsLogOnAStaleAppend(Bug):
    """Hazard 26: what a duplicate does not carry is lost, though it was acknowledged."""

    log_class = _AlwaysCuts


class _CommitsUnverified(Follower):
    __slots__ = ()

    def _commit_to(self, index: int) -> None:
        super()._commit_to(self._replica.log.last_index if index else 0)


class FollowerCommitsItsWholeLog(Bug):
    """Hazard 22: past the last entry known to be the leader's."""

    follower_class = _CommitsUnverified


class TrustsItsLogAfterARestart(Bug):
    """Hazard 39: takes all that is on its disk for committed."""

    seeds_max = 150

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._replica.log.commit_to(self._replica.log.last_index)


class _NeverAsksAgain(Leader):
    __slots__ = ()

    def _probe_stalled(self) -> None:
        pass

    def on_stream_restored(self, peer: int) -> None:
        pass


class NeverRepeatsALostAppend(Bug):
    """Liveness: one lost message and the follower is forgotten."""

    seeds_max = 150
    leader_class = _NeverAsksAgain


class _TrimsOneTooMany(Disk):
    __slots__ = ()

    def last_to_trim(self) -> int:
        return min(self.applied_index + 1, len(self.log))


class TrimsWhatItsDiskHasNotApplied(Bug):
    """After a crash, neither the log nor the state has that entry."""

    seeds_max = 150
    disk_class = _TrimsOneTooMany


class _DropsItsLog(Disk):
    __slots__ = ()

    def holds(self, entry: Entry) -> bool:
        return False


class InstallsASnapshotOverNewerEntries(Bug):
    """§7: entries after the snapshot may have been acknowledged."""

    focus: ClassVar[Mapping[str, Any]] = {
        "faults": ("needless snapshot",),
        "fetch_max": 100,
        "client_gap": 80,
        "read_share": 0.1,
    }
    disk_class = _DropsItsLog


class _InstallsHalf(Disk):
    __slots__ = ()

    def install(self, snapshot: Snapshot) -> None:
        digest = self.applied_digest
        super().install(snapshot)
        self.applied_digest = digest


class ClaimsASnapshotBeforeItHasTheState(Bug):
    disk_class = _InstallsHalf


class _TakesLogStartForAMatch(Follower):
    __slots__ = ()

    def _on_log_start(self, sender: int, message: LogStart) -> None:
        reply = AppendEntriesReply(self._replica.term, True, message.index, 0, 0, 0)
        self._replica.send_after_write(sender, reply)


class AcknowledgesALogStartWithoutTheEntry(Bug):
    follower_class = _TakesLogStartForAMatch


class _BeginsWhenElected(Evaluator):
    _last_revision = 0

    def on_step_down(self) -> None:
        super().on_step_down()
        self._is_leader = True
        self.revision = self._last_revision

    def on_applied(self, index: int, applied: Applied) -> None:
        super().on_applied(index, applied)
        self._last_revision = applied.revision


class DecidesBeforeItHasAppliedItsLog(Bug):
    """It begins when it is elected, with the revision that it has reached."""

    decisions_class = _BeginsWhenElected


class _NeverLeavesOffice(Evaluator):
    def on_step_down(self) -> None:
        return


class KeepsOutcomesAfterItsTerm(Bug):
    """It counts on entries that were lost with its term."""

    decisions_class = _NeverLeavesOffice


BUGS: tuple[type[Bug], ...] = (
    CommitsPriorTermsByCounting,
    CommitsBeforeItsOwnSync,
    DoesNotPersistItsVote,
    RepliesBeforeItsWrite,
    VotesTwiceInATerm,
    ForgetsItsVoteWhenItStepsDown,
    VotesForAStaleLog,
    WinsByAMinority,
    ServesReadsWithoutARound,
    ServesReadsBeforeItsNoop,
    TakesALateAnswerForTheNewestRound,
    FollowerReadsWithoutAsking,
    MatchIndexMovesBack,
    TakesAHeartbeatReplyForAMatch,
    CutsItsLogOnAStaleAppend,
    FollowerCommitsItsWholeLog,
    TrustsItsLogAfterARestart,
    NeverRepeatsALostAppend,
    TrimsWhatItsDiskHasNotApplied,
    InstallsASnapshotOverNewerEntries,
    ClaimsASnapshotBeforeItHasTheState,
    AcknowledgesALogStartWithoutTheEntry,
    DecidesBeforeItHasAppliedItsLog,
    KeepsOutcomesAfterItsTerm,
    *MEMBER_BUGS,
)
