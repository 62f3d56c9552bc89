"""Raft's entry point: messages, proposals and ticks go in, and a `Ready` comes out.

This module handles role transitions and dispatches to the roles, which do the work. It has no clock,
randomness or I/O of its own. The node calls it from one task, and the simulation calls it in the same way.

A node stops if it `has_split_off`. It deletes nothing, since it may have acknowledged writes. If both sides
of a split have changed their membership, nodes on both sides may stop.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

from raftd.core.candidate import Candidate, PreCandidate
from raftd.core.config import RaftConfig
from raftd.core.follower import Follower
from raftd.core.leader import Leader
from raftd.core.log import Log
from raftd.core.message_validation import is_malformed
from raftd.core.messages import (
    REPLIES,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    LogEnds,
    LogStart,
    Message,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.core.progress import ProgressState
from raftd.core.proposal import ChangeInProgress, NotLeader, Overloaded, Proposed
from raftd.core.read_index import ForwardedReads
from raftd.core.ready import Ready, Role, SoftState
from raftd.core.replica import LOST_ENTRIES, OTHER_HISTORY, SECOND_LEADER, Replica
from raftd.core.stale_messages import refusal_of
from raftd.core.status import RaftStatus, status_of

_DOUBLINGS_MAX: Final = 16
"""How often the wait after a lost election is doubled at most."""


class Raft:
    """One node's Raft state machine.

    Invalid calls by the node fail assertions. No message from a peer can do so: malformed or stale messages,
    and those from unknown senders, are dropped and counted in `status().ignored_messages`.

    A message that contradicts Raft's safety is never silently dropped. If the message shows that this node
    must stop, `has_lost_entries`, `has_other_history` or `has_split_off` becomes true. Otherwise the
    message's kind is added to `contradictions`.
    """

    def __init__(
        self,
        config: RaftConfig,
        random: Random,
        hard_state: HardState,
        base_index: int,
        base_term: int,
        entries: Sequence[Entry],
        applied_index: int,
    ) -> None:
        """`entries` is the durable log after `base_index`. Initially only applied entries count as committed;
        the rest wait for a leader's commit index."""
        log = Log(base_index, base_term, entries, applied_index)
        self._replica = Replica(config, random, hard_state, log)
        if not entries and base_term > hard_state.term:
            # A snapshot may be from a term that this node has not seen.
            self._replica.set_term_and_vote(base_term, None)
        assert log.last_term <= self.term, f"log of term {log.last_term} in term {self.term}"
        self._forwarded_reads = ForwardedReads(
            config.max_pending_reads, config.max_read_rounds, first_nonce=random.getrandbits(62)
        )
        self._lost_elections = 0
        """Consecutive elections lost since a leader was last known. Each doubles the wait before the next."""
        self._pre_votes_begun = 0
        """The PreVotes that this node has begun since it last followed a leader or stood for election."""
        election_deadline = self._replica.election_timeout() if self._replica.peers else 1
        role = Follower(self._replica, None, election_deadline, self._forwarded_reads)
        self._role: Follower | PreCandidate | Candidate | Leader = role
        self._soft_state = SoftState(self.role, self.term, None)
        self._is_flushed = False
        """True if the role has produced its output for all input so far."""
        self._admitted_peers: set[int] = set()
        """The members that `admit` has announced."""
        self._known_leader = (0, 0)
        """The last term with a known leader, and that leader. It is kept here so that it survives a change of
        role."""
        self._is_on_losing_side = False
        """True if a term had two leaders, and this node was on the losing side: the one without a quorum, or
        with the older membership."""
        self._peers_change_index = 0
        """The index of the latest membership change that a peer has applied."""
        self._is_sick = False
        self._has_skipped_election = False
        """True if this node has skipped an election because it is sick, and has known no leader since."""
        self.resignation: str | None = None
        """Why this node last stepped down as leader; None if it never has."""

    # Status

    @property
    def node_id(self) -> int:
        return self._replica.node_id

    @property
    def voters(self) -> tuple[int, ...]:
        return self._replica.voters

    @property
    def members_changed_at(self) -> int:
        """The index of the current membership's entry; 0 if it was applied before startup."""
        return self._replica.members.changed_at

    @property
    def may_have_contradiction(self) -> bool:
        """A quick check: if this is False, then `has_lost_entries`, `has_other_history` and `has_split_off`
        are all False, and `contradictions` is empty."""
        ignored = self._replica.ignored
        has_evidence = LOST_ENTRIES in ignored or OTHER_HISTORY in ignored or self._peers_change_index > 0
        return has_evidence or bool(self._replica.contradictions)

    @property
    def has_lost_entries(self) -> bool:
        """True if a leader's message has shown that this node lost entries it had acknowledged."""
        return LOST_ENTRIES in self._replica.ignored

    @property
    def has_other_history(self) -> bool:
        """True if a leader's log conflicts with entries that are committed here, which means that other
        members have lost those entries."""
        return OTHER_HISTORY in self._replica.ignored

    @property
    def has_split_off(self) -> bool:
        """True if this node's history has diverged from the rest of its cluster. Either it was on the losing
        side of a term with two leaders, or it lacks a membership change that a peer has applied. A missing
        change proves a split only if this node cannot merely be behind: it has committed another entry at
        that index, or it is the only voter."""
        if self._is_on_losing_side:
            return True
        if not self._lacks_peers_change():
            return False
        return self.commit_index >= self._peers_change_index or self.voters == (self.node_id,)

    def _lacks_peers_change(self) -> bool:
        return self._peers_change_index > self._replica.members.changed_at

    @property
    def contradictions(self) -> Sequence[str]:
        """The kinds of message received so far that prove that some member is faulty, but not which
        member."""
        return self._replica.contradictions

    def known_log_end(self, member: int) -> int:
        """Return the last committed index that another member is known to have on disk; 0 if unknown."""
        return self._replica.known_logs.index_of(member)

    @property
    def term(self) -> int:
        return self._replica.term

    @property
    def commit_index(self) -> int:
        return self._replica.log.commit_index

    @property
    def commit_term(self) -> int:
        """The term of the last committed entry."""
        return self._replica.log.term_at(self.commit_index) or 0

    @property
    def last_index(self) -> int:
        return self._replica.log.last_index

    @property
    def last_applied(self) -> int:
        return self._replica.log.applied_index

    @property
    def role(self) -> Role:
        return self._role.role

    @property
    def leader(self) -> int | None:
        """The node that accepts proposals; None if unknown, or during this node's leadership transfer."""
        role = self._role
        if isinstance(role, Follower):
            return role.leader
        return self._replica.node_id if isinstance(role, Leader) and role.transfer is None else None

    def status(self) -> RaftStatus:
        progress = self._role.progress if isinstance(self._role, Leader) else {}
        return status_of(self._replica, self.role, self.leader, progress)

    # State

    def set_awaited(self, has_waiting_clients: bool) -> None:
        """Declare whether this node has reads or watches waiting for entries to be applied. If it has none,
        the leader may delay sending it entries while the quorum does not need this node."""
        self._replica.has_waiting_clients = has_waiting_clients

    def set_sick(self, is_sick: bool) -> None:
        """Declare whether this node would make a poor leader. If so, it campaigns only after the others have
        had their chance. It cannot abstain, because it may have the only log that can win."""
        self._is_sick = is_sick

    def set_quorum_slow(self, is_slow: bool) -> None:
        """Declare whether the majority has lately been slow to commit. If so, this node's disk gets more
        time."""
        self._replica.is_quorum_slow = is_slow

    def is_awaiting_own_disk(self) -> bool:
        """True if the completion of this node's own write could have an immediate effect."""
        return not isinstance(self._role, Leader) or self._role.is_awaiting_own_disk

    def can_defer(self, sender: int, message: Message) -> bool:
        """True if stepping this message can be deferred until the next event, at the latest until the next
        heartbeat."""
        return isinstance(self._role, Leader) and self._role.can_defer(sender, message)

    # Requests from the node

    def propose(
        self, payload: bytes, kind: EntryKind = EntryKind.COMMANDS
    ) -> Proposed | NotLeader | Overloaded:
        """Append an entry, if this node is the leader. Entries proposed before the next Ready are sent
        together."""
        self._is_flushed = False
        if isinstance(self._role, Leader):
            return self._role.propose(payload, kind)
        return NotLeader(self.leader, self._replica.term)

    def refusal(self, payload_bytes: int) -> NotLeader | Overloaded | None:
        """Return the refusal that `propose` would give an entry of this size, if any."""
        if isinstance(self._role, Leader):
            return self._role.refusal(payload_bytes)
        return NotLeader(self.leader, self._replica.term)

    def change_members(self, payload: bytes) -> Proposed | NotLeader | Overloaded | ChangeInProgress:
        """Append a MEMBERSHIP entry, if this node is the leader. It must change exactly one member, and keep
        this node a voter."""
        self._is_flushed = False
        if isinstance(self._role, Leader):
            return self._role.change_members(payload)
        return NotLeader(self.leader, self._replica.term)

    def admit(self, node_id: int) -> None:
        """Accept messages from a member that this node's log does not contain yet, because its log is
        behind."""
        self._admitted_peers.add(node_id)

    def on_peer_ahead(self, index: int) -> None:
        """Report that a peer has applied a membership change at `index`, later than any applied here."""
        self._peers_change_index = max(self._peers_change_index, index)

    def read_index(self, token: int) -> None:
        """Request an index at which a read is linearizable. Each call is answered once, in `Ready.reads`."""
        self._is_flushed = False
        match self._role:
            case Leader() | Follower() as role:
                role.read_index(token)
            case _:
                self._replica.finish_read(token, None)

    def transfer_leadership(self, to: int | None) -> bool:
        """Start transferring leadership to `to`, or to the most up-to-date follower. Return False if that is
        not possible. The transfer succeeds when another node leads, and is aborted after an election
        timeout."""
        self._is_flushed = False
        return isinstance(self._role, Leader) and self._role.transfer_leadership(to)

    def step_down(self, successor: int) -> None:
        """Stop leading, because entries do not get through to a majority, and ask `successor` to campaign.
        Unlike a transfer, this does not wait until the successor has all entries. This node would win the
        next election with its longer log, so it waits for the others to campaign first."""
        self._is_flushed = False
        if isinstance(self._role, Leader):
            self._replica.send(successor, TimeoutNow(self.term))
            self._become_follower(self.term, None, 3 * self._replica.election_timeout())
            self.resignation = "its paths to a majority are broken"

    def send_delayed(self) -> None:
        """Send the entries that are delayed for followers which the quorum does not need."""
        self._is_flushed = False
        if isinstance(self._role, Leader):
            self._role.send_delayed()

    def expedite(self, follower: int) -> None:
        """Stop delaying a follower's entries for an election timeout, because that follower has forwarded
        writes."""
        if isinstance(self._role, Leader) and (progress := self._role.progress.get(follower)) is not None:
            progress.urgent_until = self._replica.now + self._replica.config.election_timeout_ticks

    def learn_commit(self, index: int, term: int) -> bool:
        """Report that the entry (index, term) is committed. Return False if this node cannot commit it yet.
        If this node's log has that entry, all earlier entries match the leader's too (§5.3), so committing
        them is safe."""
        log = self._replica.log
        if index > log.commit_index and isinstance(self._role, Follower) and log.term_at(index) == term:
            self._is_flushed = False
            log.commit_to(index)
        return index <= log.commit_index

    def is_awaiting_replicas(self, index: int) -> bool:
        """True if this node is the leader, and entry `index` has yet to be synced by this node or by a
        follower that is keeping up."""
        if not isinstance(self._role, Leader):
            return False
        return self._replica.log.durable_index < index or any(
            follower.state is ProgressState.REPLICATE
            and follower.ticks_since_contact < self._replica.config.election_timeout_ticks
            and follower.match_index < index
            for follower in self.status().followers
        )

    def on_stream_broken(self, peer: int) -> None:
        """Report that the stream from `peer` broke, so the peer may be dead. Step all its messages first."""
        self._is_flushed = False
        match self._role:
            case Leader() as leader:
                leader.on_stream_broken()
            case Follower() as follower if follower.leader == peer:
                follower.on_leader_stream_broken()

    def on_stream_restored(self, peer: int) -> None:
        """Report that a new stream to `peer` is open. Messages on the old one may be lost."""
        self._is_flushed = False
        if isinstance(self._role, Leader) and peer in self._role.progress:
            self._role.on_stream_restored(peer)

    def quiet_peers(self) -> list[int]:
        """Return the leader, or on the leader the followers, that have been silent for a third of an
        election timeout."""
        quiet_since = self._replica.now - self._replica.config.election_timeout_ticks // 3
        match self._role:
            case Leader() as leader:
                return [
                    peer for peer, progress in leader.progress.items() if progress.last_contact <= quiet_since
                ]
            case Follower() as follower if (
                follower.leader is not None and follower.last_contact <= quiet_since
            ):
                return [] if follower.is_leader_stream_broken else [follower.leader]
            case _:
                return []

    def on_data_progress(self, peer: int) -> None:
        """Report that data keeps moving between this node and one of its `quiet_peers`. That counts as
        contact, which affects only liveness, not safety."""
        match self._role:
            case Leader() as leader:
                leader.progress[peer].last_contact = self._replica.now
            case Follower() as follower:
                follower.follow(peer)

    # Completions reported by the node

    def on_written(self, index: int, term: int) -> None:
        """Report that the write ending with entry (index, term) is durable; (0, 0) for a write without
        entries. Report writes in the order of their Readys; each report covers all earlier writes. If several
        pending writes end with the same entry, the report refers to the earliest."""
        self._is_flushed = False
        self._replica.finish_write(index, term)
        if isinstance(self._role, Leader):
            self._role.advance_commit()
        elif isinstance(self._role, Candidate):
            self._role.on_written()
        self._replica.log.shrink(self._replica.config.log_cache_bytes)

    def on_applied(self, index: int) -> None:
        """Report that all entries up to `index` are applied."""
        self._replica.log.mark_applied(index)
        self._replica.log.shrink(self._replica.config.log_cache_bytes)

    def on_log_loaded(self, follower: int, prev_term: int, entries: Sequence[Entry]) -> None:
        """Answer a LogRead with at least one entry from its first index on, and the term of the preceding
        entry."""
        assert entries, f"nothing was loaded for {follower:x}"
        self._is_flushed = False
        if isinstance(self._role, Leader):
            self._role.on_log_loaded(follower, prev_term, list(entries))

    def on_log_trimmed(self, follower: int, base_index: int, base_term: int) -> None:
        """Answer a LogRead whose first entry has been trimmed: the log begins after `base_index`."""
        self._is_flushed = False
        if isinstance(self._role, Leader):
            self._role.on_log_trimmed(follower, base_index, base_term)

    # Time

    def advance_clock(self, ticks: int) -> None:
        """Let time pass without checking the timers, so that the messages which have arrived meanwhile count
        as current. Call `tick` after stepping them."""
        self._replica.now += ticks

    def tick(self, ticks: int = 1) -> None:
        """Let time pass, and act on the timers that have expired."""
        assert ticks >= 0, f"{ticks} ticks"
        self._is_flushed = False
        self._replica.now += ticks
        match self._role:
            case Leader() as leader:
                if (resignation := leader.tick()) is not None:
                    self._become_follower(self._replica.term, None)
                    self.resignation = resignation
            case Follower() as follower:
                follower.tick()
                self._seek_election_when_due(follower)
            case PreCandidate() | Candidate() as campaign:
                self._seek_election_when_due(campaign)

    @property
    def is_tick_due(self) -> bool:
        """False if `tick` can wait. A leader makes its checks once per heartbeat interval."""
        return not isinstance(self._role, Leader) or self._role.is_tick_due

    def ticks_until_due(self) -> int:
        """Return how many ticks the node may sleep if nothing arrives, at least 1. Take every Ready first."""
        match self._role:
            case Leader(due_tick=due_tick):
                pass
            case Follower() as follower:
                due_tick = follower.next_due_tick()
            case PreCandidate() | Candidate() as campaign:
                due_tick = campaign.deadline
        return max(1, due_tick - self._replica.now)

    def _seek_election_when_due(self, role: Follower | PreCandidate | Candidate) -> None:
        if self._replica.now < role.deadline:
            return
        if self._is_sick and not self._has_skipped_election and len(self.voters) > 1:
            self._has_skipped_election = True
            self._become_follower(self._replica.term, None, 2 * self._replica.election_timeout())
        # A node with a hung disk would become a leader that cannot commit.
        elif self._replica.is_voter and not self._replica.is_sync_overdue():
            self._become_pre_candidate()
        elif isinstance(role, Follower) and role.leader is not None:
            # Forget the silent leader as a candidate would, so that clients and proxies go elsewhere.
            self._become_follower(self._replica.term, None, self._replica.election_timeout())
        else:
            role.deadline = self._replica.now + self._replica.election_timeout()

    # Transitions

    def _become_follower(self, term: int, leader: int | None, wait_ticks: int | None = None) -> None:
        """Become a follower; `leader` may be unknown. The election timer keeps running unless `wait_ticks` is
        given: a newer term alone does not reset it (§5.2)."""
        replica, role = self._replica, self._role
        assert term >= replica.term, f"term {replica.term} → {term}"
        assert leader != replica.node_id, f"node {leader} follows itself in term {term}"
        if term > replica.term:
            replica.set_term_and_vote(term, None)
        # The vote is kept within a term, or the node could vote twice. Only a newer term clears it.
        self._leave_role()
        if leader is not None:
            self._lost_elections = 0
        if isinstance(role, Leader):
            self.resignation = "there is a newer term"
        if wait_ticks is not None or isinstance(role, Leader):
            deadline = replica.now + (wait_ticks or replica.election_timeout())
        else:
            deadline = role.deadline
        self._role = Follower(replica, leader, deadline, self._forwarded_reads)

    def _become_pre_candidate(self) -> None:
        assert not isinstance(self._role, Leader), f"leader of term {self._replica.term} seeks election"
        self._leave_role()
        # Late votes may still win this term's election, so the new role keeps it.
        role = self._role
        election: Candidate | None = None
        if isinstance(role, Candidate):
            election = role
        elif isinstance(role, PreCandidate):
            election = role.election
        candidate = PreCandidate(self._replica, election)
        self._role = candidate
        self._pre_votes_begun += 1
        if candidate.has_won():
            self._become_candidate(leadership_transfer=False)
        else:
            candidate.ask_all()

    def _become_candidate(self, leadership_transfer: bool) -> None:
        replica = self._replica
        assert not isinstance(self._role, Leader), f"leader of term {replica.term} seeks votes"
        self._leave_role()
        replica.set_term_and_vote(replica.term + 1, replica.node_id)
        self._pre_votes_begun = 0
        candidate = self._role = Candidate(replica)
        if candidate.has_won():
            self._become_leader(candidate)
        else:
            candidate.ask_all(leadership_transfer)

    def _become_leader(self, election: Candidate) -> None:
        replica = self._replica
        assert election.has_won(), f"term {replica.term} is not won"
        assert replica.hard_state.voted_for == replica.node_id, f"won without its vote: {replica.hard_state}"
        self._lost_elections = 0
        self._has_skipped_election = False
        self._known_leader = replica.term, replica.node_id
        self._role = Leader(replica)

    def _leave_role(self) -> None:
        match self._role:
            case Leader() | Follower() as role:
                role.abandon_reads()

    # Messages

    def step(self, sender: int, message: Message) -> None:
        """Process one message from a peer."""
        self._is_flushed = False
        replica = self._replica
        if sender not in replica.peers and (isinstance(message, REPLIES) or not self._may_be_member(sender)):
            replica.ignore("unknown sender")
        elif is_malformed(message):
            replica.ignore("malformed")
        elif message.term < replica.term:
            if (refusal := refusal_of(message, replica.term)) is not None:
                replica.send(sender, refusal)
            else:
                replica.ignore("stale term")
        elif message.term == replica.term or self._enter_newer_term(sender, message):
            self._dispatch(sender, message)

    def _may_be_member(self, node_id: int) -> bool:
        """True for a node that is not a member according to this node, but may be according to others."""
        replica = self._replica
        replica.members.on_committed(replica.log.commit_index)
        # A node whose removal is uncommitted may have been elected by others, and will then truncate the
        # removal.
        is_removal_pending = node_id != replica.node_id and replica.members.may_be_member(node_id)
        return is_removal_pending or node_id in self._admitted_peers

    def _dispatch(self, sender: int, message: Message) -> None:
        match self._role, message:
            case Leader() as leader, AppendEntriesReply():
                leader.on_append_entries_reply(sender, message)
            case _, AppendEntries() | Heartbeat() | LogEnds() | LogStart():
                if (follower := self._follow(sender)) is not None:
                    follower.on_leader_message(sender, message)
            case Leader() as leader, HeartbeatReply():
                leader.on_heartbeat_reply(sender, message)
            case Leader() as leader, ReadIndex() if sender in leader.progress:
                leader.on_read_index(sender, message)
            case _, ReadIndex(nonce=nonce):
                self._replica.send(sender, ReadIndexReply(self._replica.term, nonce, 0, refused=True))
            case Follower() as follower, ReadIndexReply():
                follower.on_read_index_reply(sender, message)
            case _, RequestVote(pre_vote=True):
                self._on_pre_vote(sender, message)
            case _, RequestVote():
                self._on_request_vote(sender, message)
            case PreCandidate() as candidate, RequestVoteReply(pre_vote=True):
                self._on_pre_vote_reply(candidate, sender, message)
            case Candidate() as candidate, RequestVoteReply(pre_vote=False):
                self._on_request_vote_reply(candidate, sender, message)
            case PreCandidate(election=Candidate() as election), RequestVoteReply(granted=True):
                self._on_request_vote_reply(election, sender, message)
            case Follower(leader=leader_id), TimeoutNow() if leader_id == sender:
                self._on_timeout_now()
            case _:
                self._replica.ignore("not for this role")

    def _enter_newer_term(self, sender: int, message: Message) -> bool:
        """Adopt a newer term and become a follower (§5.1). Return True if the message should then be
        handled."""
        match message:
            case RequestVote(pre_vote=True) | RequestVoteReply(pre_vote=True, granted=True):
                return True  # A PreVote's term is only hypothetical.
            case RequestVote(leadership_transfer=False) if self._has_live_leader():
                self._replica.ignore("vote asked of a node with a leader")
                return False
            case AppendEntries() | LogStart() | Heartbeat() | LogEnds():
                self._become_follower(message.term, sender)
            case RequestVoteReply() if isinstance(self._role, PreCandidate):
                # The PreVote failed only because this node's term was too low. The majority may need this
                # node, so retry soon.
                self._become_follower(message.term, None, self._short_wait())
            case _:
                self._become_follower(message.term, None)
        return True

    def _has_live_leader(self) -> bool:
        """True if this node knows of a live leader, possibly itself (thesis §4.2.3)."""
        match self._role:
            case Follower() as follower:
                return follower.has_live_leader()
            case Leader() as leader:
                return leader.has_quorum_contact()
            case _:
                return False

    # Elections (§5.2, §5.4.1; thesis §9.6).

    def _on_pre_vote(self, sender: int, message: RequestVote) -> None:
        """Reply whether this node would grant the vote. The reply does not bind this node."""
        granted = self._would_vote(sender, message)
        match self._role:
            case PreCandidate() as rival if (
                granted and self._pre_votes_begun == 1 and rival.is_equal(message)
            ):
                # Of two equal pre-candidates, the one with the lower id yields. It does so only at its first
                # attempt, because it may be the only one that reaches a majority.
                if sender > self.node_id:
                    self._become_follower(self._replica.term, None, self._short_wait())
                else:
                    granted = False
                    rival.ask(sender)  # the first request came too early, or was lost
            case PreCandidate() as rival if rival.is_ahead_of(message):
                rival.ask(sender)
            case Follower() as follower if granted:
                follower.on_pre_vote_granted()
            case Follower() as follower if not self._has_good_log(sender, message):
                follower.on_candidate_behind()
                self._seek_election_when_due(follower)
        term = message.term if granted else self._replica.term
        self._replica.send(sender, RequestVoteReply(term, granted, True))

    def _would_vote(self, sender: int, message: RequestVote) -> bool:
        replica = self._replica
        if self._has_live_leader() or replica.is_sync_overdue():
            return False
        if message.term == replica.term and replica.hard_state.voted_for not in (None, sender):
            return False
        return self._has_good_log(sender, message)

    def _has_good_log(self, sender: int, message: RequestVote) -> bool:
        """True if a candidate's log is at least as up-to-date as this node's (§5.4.1), and has not lost
        entries that it was known to have."""
        replica, index, term = self._replica, message.last_log_index, message.last_log_term
        return replica.log.is_up_to_date(index, term) and not replica.known_logs.reached_beyond(
            sender, index, term
        )

    def _on_request_vote(self, sender: int, message: RequestVote) -> None:
        """§5.2, §5.4.1: one vote in a term, first come first served, for a log at least as up-to-date."""
        replica = self._replica
        granted = (
            isinstance(self._role, Follower)
            and self._role.leader is None
            and replica.hard_state.voted_for in (None, sender)
            and self._has_good_log(sender, message)
        )
        if granted and isinstance(self._role, Follower):
            replica.set_term_and_vote(replica.term, sender)
            self._role.postpone_election()
        replica.send_after_write(sender, RequestVoteReply(replica.term, granted, False))

    def _on_pre_vote_reply(self, candidate: PreCandidate, sender: int, message: RequestVoteReply) -> None:
        if message.granted and message.term == self._replica.term + 1:
            candidate.on_granted(sender)
            if candidate.has_won():
                self._become_candidate(leadership_transfer=False)

    def _on_request_vote_reply(self, candidate: Candidate, sender: int, message: RequestVoteReply) -> None:
        if not message.granted:
            # Most likely a split vote: retry soon, with backoff.
            candidate.retry_within(self._short_wait())
            return
        candidate.on_granted(sender)
        if candidate.has_won():
            self._become_leader(candidate)

    def _short_wait(self) -> int:
        """Return a random wait for a fast election, doubled with each election lost in a row."""
        config = self._replica.config
        shortest, longest = config.fast_election_ticks
        doublings = min(self._lost_elections, _DOUBLINGS_MAX)
        wait = self._replica.random.randint(shortest, longest) << doublings
        self._lost_elections += 1
        return min(wait, config.election_timeout_ticks)

    def _on_timeout_now(self) -> None:
        """Campaign at once, without PreVote, because the leader itself asks for it (thesis §3.10)."""
        if self._replica.is_sync_overdue():
            self._replica.ignore("handing over to a hung disk")
        elif not self._replica.is_voter:
            self._replica.ignore("handing over to a learner")
        else:
            self._become_candidate(leadership_transfer=True)

    # Messages from the leader

    def _follow(self, sender: int) -> Follower | None:
        """Follow `sender`, this term's leader. Return the follower role, or None if the term has another
        leader."""
        term, leader = self._known_leader
        if term == self._replica.term and leader != sender:
            self._replica.note_contradiction(SECOND_LEADER)
            # The two leaders' entries may differ under the same index and term, which no later leader would
            # notice. So the side that has lost its quorum, or has the older membership, must not join the
            # other side.
            self._is_on_losing_side |= self._lacks_peers_change() or not self._has_live_leader()
            return None
        self._known_leader = self._replica.term, sender
        if isinstance(self._role, (PreCandidate, Candidate)):
            # Another node has won this term, or still leads it (§5.2).
            self._become_follower(self._replica.term, sender)
        assert isinstance(self._role, Follower), f"{self.role} follows {sender}"
        self._lost_elections = 0
        self._pre_votes_begun = 0
        self._has_skipped_election = False
        self._role.follow(sender)
        return self._role

    # Output

    def has_ready(self) -> bool:
        """True if `ready()` would return any work."""
        self._flush()
        return self._replica.has_output() or self._new_soft_state() is not None

    def ready(self) -> Ready:
        """Return all work that has become due. Each item is returned once."""
        self._flush()
        replica, config = self._replica, self._replica.config
        messages, messages_after_write = replica.take_messages()
        hard_state, entries = replica.begin_write()
        soft_state = self._new_soft_state()
        self._soft_state = soft_state or self._soft_state
        ready = Ready(
            hard_state=hard_state,
            entries=entries,
            messages=messages,
            messages_after_write=messages_after_write,
            committed=replica.log.take_committed(config.max_apply_bytes, config.max_unapplied_entries),
            reads=replica.reads,
            log_reads=replica.log_reads,
            soft_state=soft_state,
            snapshot_from=replica.snapshot_from,
        )
        replica.reads, replica.log_reads, replica.snapshot_from = [], [], None
        return ready

    def _flush(self) -> None:
        if not self._is_flushed:
            self._is_flushed = True
            match self._role:
                case Leader() | Follower() as role:
                    role.flush()

    def _new_soft_state(self) -> SoftState | None:
        """Return the soft state if it has changed since the last Ready, else None."""
        state = self._role.role, self._replica.hard_state.term, self.leader
        return None if state == self._soft_state else SoftState(*state)
