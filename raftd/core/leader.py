"""The leader role: appends, replicates and commits entries, confirms reads, and transfers leadership.

A leader never changes the role itself: `tick` returns the reason to step down, and `Raft` acts on it.

A leader with a hung disk lets the followers' disks commit its entries, and steps down after four election
timeouts. If the majority's disks are slow too, it waits longer before it steps down
(`Replica.hung_sync_ticks`): when all disks are saturated, each stalls in turn, and a new leader would be no
better.

An idle leader halves its heartbeat rate, because heartbeats are most of an idle node's cost. Its followers
allow for the longer pauses.

The leader also tells all members the *log ends*: the last committed entry that each member is known to have
on disk. A member whose log is shorter than that has lost acknowledged entries, as after a disk's rollback.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from raftd.core.log import entry_bytes
from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    LogStart,
    Message,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
)
from raftd.core.progress import Progress, ProgressState
from raftd.core.proposal import ChangeInProgress, NotLeader, Overloaded, Proposed
from raftd.core.quorum import majority, reached_by_majority
from raftd.core.read_index import ReadRequest, ReadRounds
from raftd.core.ready import LogRead, Role
from raftd.core.replica import UNSENT_ENTRIES, Replica
from raftd.core.send_delay import SendDelay

_NO_ROUND: Final = 0
"""The round number of a heartbeat that only announces a commit, and confirms no reads."""


@dataclass(slots=True)
class _Transfer:
    """A leadership transfer (thesis §3.10): proposals are refused, the successor is caught up, and then it is
    sent TimeoutNow."""

    to: int
    deadline: int
    is_timeout_now_sent: bool = False


class Leader:
    """The state of a leader for one term.

    Invariants: it never truncates its own log (§5.3); every entry that it appends has its own term; it
    commits by counting replicas only for entries of its own term (§5.4.2); it serves no read before its first
    entry is committed.
    """

    role: Final = Role.LEADER
    __slots__ = (
        "_is_in_burst",
        "_last_full_round",
        "_last_proposal_tick",
        "_last_request_tick",
        "_next_check_tick",
        "_next_heartbeat_tick",
        "_noop_index",
        "_read_quorum",
        "_read_rounds",
        "_replica",
        "_send_delay",
        "_term",
        "_voter_progress",
        "due_tick",
        "is_awaiting_own_disk",
        "progress",
        "transfer",
    )

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._term = replica.term
        self._read_rounds = ReadRounds(config.max_pending_reads, config.max_read_rounds)
        self.transfer: _Transfer | None = None
        self.progress: dict[int, Progress] = {}
        """The progress of all other members, by ascending id."""
        self._voter_progress: list[Progress] = []
        """The progress of the other voters."""
        self._last_full_round = 0
        """The last round that went to all followers."""
        self._read_quorum: list[int] = []
        """The voters that were first to confirm `_last_full_round`. Until the next heartbeat, read rounds go
        only to them."""
        self._update_members()
        self.is_awaiting_own_disk = not self._voter_progress
        """True if this node's own write may complete a majority: it is the only voter, or other voters have
        acknowledged uncommitted entries."""
        # §8 and thesis §6.4: a no-op, so that entries of earlier terms commit and the commit index is known.
        self._noop_index = replica.log.append_new(self._term, EntryKind.NOOP, b"").index
        self._next_heartbeat_tick = 0
        self._send_delay = SendDelay(config.batch_ticks)
        self._last_proposal_tick = 0
        self._last_request_tick = replica.now
        """The tick of the last proposal or read."""
        self._is_in_burst = False
        """True if the last two entries came in quick succession, so another is expected soon."""
        self._next_check_tick = 0
        """The tick at which the timers must be checked again. The heartbeat cannot serve for that, because
        read rounds can postpone it indefinitely."""
        self.due_tick = 0
        """The next tick at which `tick` or `flush` has work even if nothing arrives, as of the last
        `flush`."""
        self._broadcast_heartbeat()
        self._send_log_ends(self.progress)

    def _update_members(self) -> None:
        """Update `progress` to the current membership. New members are probed from the end of the log."""
        replica, config = self._replica, self._replica.config
        next_index = replica.log.last_index + 1
        self.progress = {
            peer: self.progress.get(peer)
            or Progress(next_index, config.max_inflight_appends, config.max_inflight_bytes, replica.now)
            for peer in replica.peers
        }
        self._voter_progress = [self.progress[peer] for peer in replica.peers if peer in replica.voters]
        self._read_quorum = []
        if self.transfer is not None and self.transfer.to not in replica.voters:
            self.transfer = None

    # Proposals.

    def change_members(self, payload: bytes) -> Proposed | NotLeader | Overloaded | ChangeInProgress:
        """Append an entry that adds, removes or promotes one member. It takes effect at once."""
        if (
            not self._has_committed_in_term()
            or self._replica.members.changed_at > self._replica.log.commit_index
        ):
            return ChangeInProgress()
        outcome = self.propose(payload, EntryKind.MEMBERSHIP)
        if isinstance(outcome, Proposed):
            self._replica.on_entries_appended(self._replica.log.entries_after(outcome.index - 1))
            assert self._replica.is_voter, "a leader hands over before it is removed"
            self._update_members()
        return outcome

    def refusal(self, payload_bytes: int) -> NotLeader | Overloaded | None:
        """Return the refusal that `propose` would give an entry of this size, if any."""
        if self.transfer is not None:
            return NotLeader(None, self._term)
        log, config = self._replica.log, self._replica.config
        has_too_many_entries = log.last_index - log.applied_index >= config.max_unapplied_entries
        # An entry of any size is accepted if no others are waiting.
        if has_too_many_entries or (
            log.waiting_bytes and log.waiting_bytes + payload_bytes > config.max_uncommitted_bytes
        ):
            return Overloaded(log.waiting_bytes)
        return None

    def propose(self, payload: bytes, kind: EntryKind) -> Proposed | NotLeader | Overloaded:
        if (refusal := self.refusal(len(payload))) is not None:
            return refusal
        assert self._term == self._replica.term, f"leader of {self._term} in term {self._replica.term}"
        now = self._replica.now
        # Delaying messages pays only if more entries arrive during the delay. In a burst, at least two do.
        self._is_in_burst = 2 * (now - self._last_proposal_tick) <= self._replica.config.batch_ticks
        self._last_proposal_tick = self._last_request_tick = now
        entry = self._replica.log.append_new(self._term, kind, payload)
        return Proposed(entry.index, entry.term)

    # Replication (§5.3).

    def flush(self) -> None:
        """Send everything that became due since the last Ready: entries, a heartbeat round for waiting reads,
        and commit notifications."""
        now, last_index = self._replica.now, self._replica.log.last_index
        self._send_delay.begin(last_index, now, self._is_in_burst)
        delayed_until_ticks = []
        for peer, progress in self.progress.items():
            while progress.may_send(last_index):
                if self._may_delay(peer, progress):
                    delayed_until_ticks.append(self._send_delay.due_tick)
                    break
                self._append_to(peer, progress)
        if self.transfer is not None:
            self._hand_over(self.transfer)
        if self._read_rounds.waiting and self._read_rounds.can_begin() and self._has_committed_in_term():
            self._begin_read_round()
        for peer, progress in self.progress.items():
            if self._needs_commit_notice(progress):
                notice_tick = self._commit_notice_tick(progress)
                if now >= notice_tick:
                    self._send_heartbeat(peer, progress, _NO_ROUND)
                else:
                    delayed_until_ticks.append(notice_tick)
        # Heartbeats are frequent enough for all other checks; only delayed messages need their own deadline.
        self.due_tick = min([self._next_heartbeat_tick, *delayed_until_ticks])

    def _may_delay(self, peer: int, progress: Progress) -> bool:
        """True if the quorum does not need this follower, and it has no clients waiting for entries."""
        return (
            self._send_delay.may_delay(peer, progress.next_index, self._replica.now)
            and progress.state is ProgressState.REPLICATE
            and not progress.has_waiting_clients
            and self._replica.now >= progress.urgent_until
            and self.transfer is None
        )

    def _append_to(self, peer: int, progress: Progress) -> None:
        log, config = self._replica.log, self._replica.config
        prev_log_term = log.term_at(progress.next_index - 1)
        if prev_log_term is None:
            # Only applied entries are evicted from memory, so entries loaded up to here are committed.
            progress.log_read_limit = log.base_index
            self._replica.log_reads.append(LogRead(peer, progress.next_index, config.max_append_bytes))
            return
        entries = log.slice(progress.next_index, log.last_index, config.max_append_bytes)
        self._send_append(peer, progress, prev_log_term, entries)

    def _send_append(
        self, peer: int, progress: Progress, prev_log_term: int, entries: tuple[Entry, ...]
    ) -> None:
        prev_log_index = progress.next_index - 1
        last_index = prev_log_index + len(entries)
        commit_index = self._replica.log.commit_index
        append = AppendEntries(self._term, prev_log_index, prev_log_term, commit_index, entries)
        self._replica.send(peer, append)
        progress.on_sent(last_index, sum(map(entry_bytes, entries)), self._replica.now)
        progress.prev_term = prev_log_term
        if progress.state is ProgressState.REPLICATE:
            progress.prev_term = entries[-1].term
            progress.commit_sent = max(progress.commit_sent, min(commit_index, last_index))

    def on_log_loaded(self, follower: int, prev_term: int, entries: list[Entry]) -> None:
        """Send a follower the entries that were loaded from disk for it. The entries are dropped if the
        follower's next index has changed meanwhile."""
        progress = self.progress.get(follower)
        if progress is None:
            return
        limit, progress.log_read_limit = progress.log_read_limit, None
        if limit is None or entries[0].index != progress.next_index:
            return
        committed = tuple(entry for entry in entries if entry.index <= limit)
        if committed and progress.has_capacity():
            self._send_append(follower, progress, prev_term, committed)

    def on_log_trimmed(self, follower: int, base_index: int, base_term: int) -> None:
        """Notify a follower that the entries it needs have been trimmed from the log."""
        progress = self.progress.get(follower)
        if progress is None:
            return
        progress.log_read_limit = None
        if progress.next_index <= base_index:
            self._replica.send(follower, LogStart(self._term, base_index, base_term))
            progress.await_snapshot(self._replica.now)

    def on_append_entries_reply(self, sender: int, message: AppendEntriesReply) -> None:
        log, now, progress = self._replica.log, self._replica.now, self.progress[sender]
        if message.match_index > log.last_index:
            self._replica.note_contradiction(UNSENT_ENTRIES)
            return
        progress.last_contact = now
        if message.success:
            if progress.acknowledge(message.match_index, now):
                self.advance_commit()
        elif progress.is_current_rejection(message.rejected_index):
            progress.probe_from(max(self._next_probe(message), progress.match_index + 1))
        else:
            self._replica.ignore("stale rejection")

    def _next_probe(self, message: AppendEntriesReply) -> int:
        """Return the next index to probe. It skips the whole conflicting term (§5.3), and is never above the
        rejected index, so that probing terminates."""
        next_index = message.conflict_index
        if message.conflict_term:
            own_last = self._replica.log.last_index_of_term(message.conflict_term)
            if own_last is not None:
                next_index = own_last + 1
        return min(next_index, message.rejected_index)

    def can_defer(self, sender: int, message: Message) -> bool:
        """True for a reply that has no immediate effect: an acknowledgement of committed entries that would
        trigger no further message, or a heartbeat reply that no read is waiting for. The node may keep such a
        reply for its next turn, and the reply then still counts as contact."""
        progress, log = self.progress.get(sender), self._replica.log
        if progress is None:
            return False
        match message:
            case AppendEntriesReply(term=self._term, success=True, match_index=match_index):
                lacks_notice = progress.has_waiting_clients and match_index > progress.commit_sent
                has_all = match_index <= log.commit_index and progress.has_been_sent(log.last_index)
                return has_all and not lacks_notice and self.transfer is None
            case HeartbeatReply(term=self._term):
                return (
                    not self._read_rounds.is_running
                    and message.has_waiting_clients == progress.has_waiting_clients
                )
            case _:
                return False

    def send_delayed(self) -> None:
        """End the current delay, so that all followers are sent their missing entries."""
        self._send_delay.end()

    def on_stream_broken(self) -> None:
        """A follower's stream broke. The quorum may have depended on it, so stop delaying entries for the
        others."""
        self.send_delayed()
        if self._read_quorum:
            # The read quorum may include that follower, so send a heartbeat to all followers now.
            self._next_heartbeat_tick = 0

    def on_stream_restored(self, peer: int) -> None:
        """Probe the follower at once, since messages on the old stream may be lost. The follower may have
        come back with an older log, so it is sent the log ends first: it must notice the loss before it is
        caught up."""
        self._send_log_ends((peer,))
        self.progress[peer].probe_again()

    def _probe_stalled(self) -> None:
        """Probe stalled followers with an empty append, so that a follower that is merely slow does not get
        its entries twice."""
        retry_ticks = self._replica.config.append_retry_ticks
        for peer, progress in self.progress.items():
            if not progress.is_stalled(self._replica.now, retry_ticks):
                continue
            if progress.state is ProgressState.SNAPSHOT:
                progress.probe_again()
            else:
                # The probe follows the appends in flight, so it is rejected only if one of them was lost.
                prev_log_index, commit_index = progress.next_index - 1, self._replica.log.commit_index
                probe = AppendEntries(self._term, prev_log_index, progress.prev_term, commit_index, ())
                self._replica.send(peer, probe)
                progress.on_probed(self._replica.now)

    # Commitment (§5.3, §5.4.2).

    def advance_commit(self) -> None:
        """Commit up to the highest index that a majority has. The leader counts itself only up to its durable
        index."""
        log = self._replica.log
        match_indexes = [progress.match_index for progress in self._voter_progress]
        index = reached_by_majority([*match_indexes, log.durable_index])
        # §5.4.2: "only log entries from the leader's current term are committed by counting replicas".
        if index > log.commit_index and index >= self._noop_index:
            log.commit_to(index)
            # The rest only tells `SendDelay` which followers have the entry, and how many the quorum needed.
            own_copies = 1 if log.durable_index >= index else 0
            followers_needed = majority(len(match_indexes) + 1) - own_copies
            voters = self._replica.voters
            holders = [
                peer
                for peer, progress in self.progress.items()
                if progress.match_index >= index and peer in voters
            ]
            self._send_delay.on_committed(index, holders, followers_needed)
        self.is_awaiting_own_disk = not match_indexes or max(match_indexes) > log.commit_index

    def _has_committed_in_term(self) -> bool:
        return self._replica.log.commit_index >= self._noop_index

    # Heartbeats and reads (thesis §6.4).

    def _begin_read_round(self) -> None:
        """Start a read round that asks only the fastest majority, as `SendDelay` does for entries. If one of
        those voters fails, the next heartbeat goes to all and confirms this round too."""
        if not self._read_quorum:
            self._broadcast_heartbeat()
            return
        round_number = self._read_rounds.begin(self._replica.log.commit_index)
        for peer in self._read_quorum:
            self._send_heartbeat(peer, self.progress[peer], round_number)

    def _broadcast_heartbeat(self) -> None:
        commit_index = self._replica.log.commit_index if self._has_committed_in_term() else None
        round_number = self._last_full_round = self._read_rounds.begin(commit_index)
        self._read_quorum = []
        now, config = self._replica.now, self._replica.config
        is_idle = now - self._last_request_tick >= config.election_timeout_ticks
        self._next_heartbeat_tick = now + (config.idle_heartbeat_ticks if is_idle else config.heartbeat_ticks)
        for peer, progress in self.progress.items():
            self._send_heartbeat(peer, progress, round_number)
        if not self._voter_progress:
            self._confirm_reads()

    def _send_heartbeat(self, peer: int, progress: Progress, round_number: int) -> None:
        progress.commit_sent = min(self._replica.log.commit_index, progress.match_index)
        self._replica.send(peer, Heartbeat(self._term, progress.commit_sent, round_number))

    def _record_log_ends(self) -> bool:
        """Record the last committed entry that each member has on disk. Return True if any of them
        advanced."""
        replica, log = self._replica, self._replica.log
        has_advanced = False
        log_ends = {peer: progress.match_index for peer, progress in self.progress.items()}
        log_ends[replica.node_id] = log.durable_index
        for node_id, index in log_ends.items():
            index = min(index, log.commit_index)
            if term := log.term_at(index):
                has_advanced |= replica.known_logs.note(node_id, index, term)
        return has_advanced

    def _send_log_ends(self, peers: Iterable[int]) -> None:
        """Send these members the known end of every member's log."""
        if (message := self._replica.known_logs.message(self._term)) is not None:
            for peer in peers:
                self._replica.send(peer, message)

    def on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        """A heartbeat reply proves contact and confirms a round. It says nothing about the follower's log."""
        if message.round > self._read_rounds.last_round:
            self._replica.ignore("answer to a round that never was")
            return
        progress = self.progress[sender]
        progress.last_contact = self._replica.now
        progress.has_waiting_clients = message.has_waiting_clients
        if message.round > progress.confirmed_round:
            progress.confirmed_round = message.round
            self._confirm_reads()

    def _confirm_reads(self) -> None:
        if not self._read_rounds.is_running:
            return
        confirmed_rounds = [progress.confirmed_round for progress in self._voter_progress]
        confirmed_rounds.append(self._read_rounds.last_round)
        round_number = reached_by_majority(confirmed_rounds)
        # Without batching, no message is held back from any follower, so there is no read quorum either.
        uses_read_quorum = self._replica.config.batch_ticks > 0
        if uses_read_quorum and not self._read_quorum and round_number >= self._last_full_round:
            voters = [peer for peer in self.progress if peer in self._replica.voters]
            self._read_quorum = [
                peer for peer in voters if self.progress[peer].confirmed_round >= round_number
            ]
        for request, index in self._read_rounds.confirm(round_number):
            if request.follower is None:
                self._replica.finish_read(request.token, index)
            else:
                reply = ReadIndexReply(self._term, request.token, index, refused=False)
                self._replica.send(request.follower, reply)

    def read_index(self, token: int) -> None:
        self._last_request_tick = self._replica.now
        request = ReadRequest(None, token, self._replica.now)
        if not self._read_rounds.add(request):
            self._fail_read(request)

    def on_read_index(self, sender: int, message: ReadIndex) -> None:
        """Answer a follower's ReadIndex request. The request itself counts as the sender's confirmation of
        this leadership: the sender was still in this term after its reads arrived, so it had not elected
        another leader. If the sender and this node form a majority, no heartbeat round is needed."""
        self._last_request_tick = self._replica.now
        self.progress[sender].has_waiting_clients = True
        is_majority = sender in self._replica.voters and majority(len(self._replica.voters)) <= 2
        if self._has_committed_in_term() and is_majority:
            index = self._replica.log.commit_index
            self._replica.send(sender, ReadIndexReply(self._term, message.nonce, index, refused=False))
            return
        request = ReadRequest(sender, message.nonce, self._replica.now)
        if not self._read_rounds.add(request):
            self._fail_read(request)

    def _fail_read(self, request: ReadRequest) -> None:
        if request.follower is None:
            self._replica.finish_read(request.token, None)
        else:
            refusal = ReadIndexReply(self._replica.term, request.token, 0, refused=True)
            self._replica.send(request.follower, refusal)

    def abandon_reads(self) -> None:
        """Fail all pending reads, because this node is no longer the leader. Clients must retry elsewhere."""
        for request in self._read_rounds.abandon():
            self._fail_read(request)

    # Leadership transfer (thesis §3.10).

    def transfer_leadership(self, to: int | None) -> bool:
        """Start transferring leadership to `to`, or if None, to the most up-to-date follower. Return True if
        the transfer has started."""
        if self.transfer is not None:
            return to in (None, self.transfer.to)
        voters = self._replica.voters
        reachable = {
            peer: progress
            for peer, progress in self.progress.items()
            if peer in voters and self._is_in_contact(progress)
        }
        if to is None:
            to = max(reachable, key=lambda peer: reachable[peer].match_index, default=None)
        if to not in reachable:
            return False
        self.transfer = _Transfer(to, self._replica.now + self._replica.config.election_timeout_ticks)
        return True

    def _hand_over(self, transfer: _Transfer) -> None:
        if (
            not transfer.is_timeout_now_sent
            and self.progress[transfer.to].match_index == self._replica.log.last_index
        ):
            transfer.is_timeout_now_sent = True
            self._replica.send(transfer.to, TimeoutNow(self._term))

    # Time.

    @property
    def is_tick_due(self) -> bool:
        return self._replica.now >= min(self.due_tick, self._next_check_tick)

    def tick(self) -> str | None:
        """Return the reason why this node must step down now, or None."""
        self._next_check_tick = self._replica.now + self._replica.config.heartbeat_ticks
        if not self.has_quorum_contact():
            return "no contact with a majority"
        if self._is_overtaken():
            return "the own disk is behind a majority"
        if self.transfer is not None and self._replica.now >= self.transfer.deadline:
            self.transfer = None
        self._probe_stalled()
        oldest_tick = self._replica.now - self._replica.config.election_timeout_ticks
        for request in self._read_rounds.expire(oldest_tick):
            self._fail_read(request)
        if self._replica.now >= self._next_heartbeat_tick:
            self._broadcast_heartbeat()
            if self._record_log_ends():
                self._send_log_ends(self.progress)
        return None

    def has_quorum_contact(self) -> bool:
        """CheckQuorum (thesis §6.2): True if a majority has answered within an election timeout."""
        contacts = [progress.last_contact for progress in self._voter_progress]
        contacts.append(self._replica.now)
        return self._replica.now - reached_by_majority(contacts) < self._replica.config.election_timeout_ticks

    def _is_in_contact(self, progress: Progress) -> bool:
        return self._replica.now - progress.last_contact < self._replica.config.election_timeout_ticks

    def _is_overtaken(self) -> bool:
        """True if this node's sync is hung, while a majority of the others has entries that it lacks on
        disk."""
        replica = self._replica
        if replica.sync_age_ticks() < replica.hung_sync_ticks():
            return False
        voters_ahead = sum(
            progress.match_index > replica.log.durable_index for progress in self._voter_progress
        )
        return voters_ahead >= majority(len(replica.voters))

    def _commit_notice_tick(self, progress: Progress) -> int:
        """Return the tick at which a commit is announced in a message of its own. Until then the next append
        may carry the commit index. There is no delay for a follower with reads or watches, which would be
        held up."""
        if progress.has_waiting_clients or not self._is_in_burst:
            return 0
        return self._last_proposal_tick + self._replica.config.batch_ticks

    def _needs_commit_notice(self, progress: Progress) -> bool:
        """True if the follower has entries that it does not yet know to be committed."""
        return min(self._replica.log.commit_index, progress.match_index) > progress.commit_sent
