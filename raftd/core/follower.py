"""The follower role: accepts entries and heartbeats from the leader, and asks it for read indexes.

A follower never changes the role itself; `Raft` does when `deadline` has passed.

If the leader falls silent, each follower campaigns in its own time slot. The first slot begins one election
timeout after the leader's next message was due. Random timers (§5.2) would need a range of a whole timeout to
keep candidates apart, so they are used only where there are no slots: for the first election, and for
retries.

A follower that applies too slowly refuses entries, or its log would fill its memory.
"""

from typing import Final

from raftd.core.log import Log
from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    LogEnds,
    LogStart,
    ReadIndexReply,
)
from raftd.core.read_index import ForwardedReads
from raftd.core.ready import Role
from raftd.core.replica import LOST_ENTRIES, OTHER_HISTORY, Replica

SLOTS_PER_TIMEOUT: Final = 12
"""A slot only has to last until a PreVote reaches the other voters, because they then postpone their own
campaigns."""


class Follower:
    """§5.2: "remains in follower state as long as it receives valid RPCs from a leader or candidate".

    Invariants: within a term the leader is set at most once; verified_index ≤ last_index.
    """

    role: Final = Role.FOLLOWER
    __slots__ = (
        "_pause_ticks",
        "_replica",
        "_slot_ticks",
        "_timeout_ticks",
        "_verified_index",
        "deadline",
        "forwarded",
        "is_leader_stream_broken",
        "last_contact",
        "leader",
    )

    def __init__(
        self, replica: Replica, leader: int | None, deadline: int, forwarded: ForwardedReads
    ) -> None:
        self._replica = replica
        self._timeout_ticks = replica.election_timeout()
        self._verified_index = replica.log.commit_index
        """The log is known to match the leader's up to this index."""
        self.leader = leader
        self.deadline = deadline
        """The tick at which this node starts an election."""
        self.last_contact = replica.now
        self.is_leader_stream_broken = False
        self.forwarded = forwarded
        self._pause_ticks = replica.config.heartbeat_ticks
        """The longest of the recent pauses between the leader's messages."""
        self._slot_ticks = self._ticks_until_slot()

    # Tracking the leader.

    def has_live_leader(self) -> bool:
        """True if this node believes that its leader is alive, and so rejects candidates (thesis §4.2.3,
        §9.6)."""
        if self.leader is None or self.is_leader_stream_broken:
            return False
        return self._replica.now - self.last_contact < self._replica.config.election_timeout_ticks

    def follow(self, leader: int) -> None:
        """Record contact with this term's leader."""
        assert self.leader in (None, leader), f"{leader} leads the term of {self.leader}"
        if self.leader is None:
            self.leader = leader
            self._slot_ticks = self._ticks_until_slot()
        now = self._replica.now
        if now > self.last_contact:
            pause_ticks = max(now - self.last_contact, self._pause_ticks - 1)
            self._pause_ticks = min(pause_ticks, self._replica.config.idle_heartbeat_ticks)
        self.last_contact = now
        self.is_leader_stream_broken = False
        self.deadline = now + self._pause_ticks + self._slot_ticks

    def _ticks_until_slot(self) -> int:
        """Return how long the leader may be overdue before this node campaigns. The highest id goes first,
        as it does among equal pre-candidates."""
        replica, timeout = self._replica, self._replica.config.election_timeout_ticks
        rank = len([voter for voter in replica.voters if voter > replica.node_id and voter != self.leader])
        return timeout + rank * timeout // SLOTS_PER_TIMEOUT

    def postpone_election(self) -> None:
        """§5.2: reset the election timer, after granting a vote."""
        self.deadline = self._replica.now + self._timeout_ticks

    def on_pre_vote_granted(self) -> None:
        """Postpone this node's own campaign, so that the candidate has time for its round trips and syncs.
        Further PreVotes do not postpone it again, because their sender may be unable to win."""
        if self.leader is not None and not self.is_leader_stream_broken:
            half_timeout = self._replica.config.election_timeout_ticks // 2
            self.deadline = self.last_contact + self._pause_ticks + self._slot_ticks + half_timeout

    def on_candidate_behind(self) -> None:
        """Campaign in place of a pre-candidate whose log is too short, as soon as the leader is overdue for
        this node too."""
        if self.is_leader_stream_broken:
            self.deadline = self._replica.now
        elif self.leader is not None:
            overdue_at = self.last_contact + self._pause_ticks + self._replica.config.election_timeout_ticks
            self.deadline = min(self.deadline, overdue_at)

    def on_leader_stream_broken(self) -> None:
        """Start an election very soon unless the leader makes contact again, because the leader may be dead.
        Repeated calls for the same break have no effect."""
        if self.is_leader_stream_broken:
            return
        self.is_leader_stream_broken = True
        shortest, longest = self._replica.config.fast_election_ticks
        wait = self._replica.random.randint(shortest, longest)
        self.deadline = min(self.deadline, self._replica.now + wait)

    def on_leader_message(self, sender: int, message: AppendEntries | Heartbeat | LogEnds | LogStart) -> None:
        """Handle a message from this node's leader."""
        match message:
            case AppendEntries():
                self._on_append_entries(sender, message)
            case Heartbeat():
                self._on_heartbeat(sender, message)
            case LogStart():
                self._on_log_start(sender, message)
            case LogEnds():
                self._on_log_ends(message)

    # The log.

    def _on_append_entries(self, sender: int, message: AppendEntries) -> None:
        """The consistency check of §5.3. All replies wait for the disk, even rejections, so that they stay in
        order."""
        log = self._replica.log
        prev_log_index, entries = message.prev_log_index, message.entries
        committed_count = log.commit_index - prev_log_index
        if committed_count >= 0:
            # Committed entries cannot differ (§5.4) and may no longer be in memory, so compare after them.
            if _contradicts(message, log):
                self._replica.ignore(OTHER_HISTORY)
                return
            prev_log_index, entries = log.commit_index, entries[committed_count:]
        elif log.term_at(prev_log_index) != message.prev_log_term:
            self._refuse(sender, prev_log_index)
            return
        if (
            entries
            and prev_log_index == log.last_index
            and log.lags(2 * self._replica.config.max_uncommitted_bytes)
        ):
            # Backpressure: do not reply. Any reply would make the leader resend at once.
            self._replica.ignore("too much waits to be applied")
            return
        truncated_from = log.merge(entries)
        if truncated_from is not None:
            self._replica.on_entries_truncated(truncated_from)
            self._verified_index = min(self._verified_index, truncated_from - 1)
        if self._replica.on_entries_appended(entries):
            self._slot_ticks = self._ticks_until_slot()
        match_index = prev_log_index + len(entries)
        self._verified_index = max(self._verified_index, match_index)
        self._commit_to(min(message.leader_commit, match_index))
        reply = AppendEntriesReply(self._replica.term, True, match_index, 0, 0, 0)
        self._replica.send_after_write(sender, reply)

    def _on_log_start(self, sender: int, message: LogStart) -> None:
        """Request a snapshot if the leader has trimmed the entries that this node needs next."""
        log = self._replica.log
        if message.index > log.commit_index and log.term_at(message.index) != message.index_term:
            self._replica.snapshot_from = sender
            return
        probe = AppendEntries(message.term, message.index, message.index_term, 0, ())
        self._on_append_entries(sender, probe)

    def _refuse(self, sender: int, prev_log_index: int) -> None:
        """§5.3: report the first index of the conflicting term, so that one round trip skips the whole
        term."""
        log = self._replica.log
        if prev_log_index > log.last_index:
            conflict_index, conflict_term = log.last_index + 1, 0
        else:
            conflict_index = log.first_index_of_term_at(prev_log_index)
            conflict_term = log.term_at(conflict_index) or 0
        reply = AppendEntriesReply(
            self._replica.term, False, 0, prev_log_index, conflict_index, conflict_term
        )
        self._replica.send_after_write(sender, reply)

    def _on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        """A heartbeat with round 0 only announces a commit and needs no reply."""
        if message.leader_commit > self._replica.log.last_index:
            # A correct leader announces only entries that this node has acknowledged, so the disk has lost
            # the log's tail. Do not crash, and do not trust the entries that are there now.
            self._replica.ignore(LOST_ENTRIES)
        else:
            self._commit_to(message.leader_commit)
        if message.round:
            reply = HeartbeatReply(self._replica.term, message.round, self._replica.has_waiting_clients)
            self._replica.send(sender, reply)

    def _on_log_ends(self, message: LogEnds) -> None:
        replica, log = self._replica, self._replica.log
        for node_id, index, term in message.ends:
            if log.rules_out(index, term):
                replica.ignore(OTHER_HISTORY)
            elif node_id in replica.peers:
                replica.known_logs.note(node_id, index, term)
            elif node_id == replica.node_id and (
                index > log.last_index or log.term_at(index) not in (None, term)
            ):
                # If the entry could follow this node's committed entries, this node has lost it. Otherwise
                # the other members lack some of the entries that are committed here.
                could_follow_committed = index > log.commit_index and term >= (
                    log.term_at(log.commit_index) or 0
                )
                replica.ignore(LOST_ENTRIES if could_follow_committed else OTHER_HISTORY)

    def _commit_to(self, index: int) -> None:
        if index > self._replica.log.commit_index:
            self._replica.log.commit_to(index)

    # Reads.

    def read_index(self, token: int) -> None:
        if self.leader is None or not self.forwarded.add(token):
            self._replica.finish_read(token, None)

    def on_read_index_reply(self, sender: int, message: ReadIndexReply) -> None:
        if sender != self.leader:
            self._replica.ignore("read index from another than the leader")
            return
        # A leader answers only once it has committed an entry of its own term, so the entry at the read index
        # is of that term.
        if not message.refused and self._replica.log.rules_out(message.index, message.term):
            self._replica.ignore(OTHER_HISTORY)
            return
        tokens = self.forwarded.take_round(message.nonce)
        if not tokens:
            self._replica.ignore("stale read index")
            return
        if not message.refused:
            # The reply carries the leader's commit index, which is valid here as far as the logs match.
            self._commit_to(min(message.index, self._verified_index))
        for token in tokens:
            self._replica.finish_read(token, None if message.refused else message.index)

    def flush(self) -> None:
        """Send one ReadIndex request for the reads that arrived since the last Ready."""
        if self.leader is None or self.forwarded.is_idle:
            return
        replica, config = self._replica, self._replica.config
        request = self.forwarded.ask(
            replica.term, replica.now, config.read_retry_ticks, config.election_timeout_ticks
        )
        if request is not None:
            replica.send(self.leader, request)

    def tick(self) -> None:
        replica = self._replica
        if self.leader is None or self.forwarded.is_idle:
            return
        for token in self.forwarded.expire(replica.now):
            replica.finish_read(token, None)
        for request in self.forwarded.retry(replica.term, replica.now, replica.config.read_retry_ticks):
            replica.send(self.leader, request)

    def next_due_tick(self) -> int:
        read_due = self.forwarded.next_due_tick()
        return self.deadline if read_due is None else min(self.deadline, read_due)

    def abandon_reads(self) -> None:
        """Fail all pending reads, because the leader is gone or has changed."""
        for token in self.forwarded.abandon():
            self._replica.finish_read(token, None)


def _contradicts(message: AppendEntries, log: Log) -> bool:
    """True if the append conflicts with the committed entries. No correct leader sends such an append."""
    committed_count = min(log.commit_index - message.prev_log_index, len(message.entries))
    term = message.entries[committed_count - 1].term if committed_count else message.prev_log_term
    return log.rules_out(message.prev_log_index + committed_count, term)
