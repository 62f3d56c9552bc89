"""The state shared by all roles: Figure 2's "state on all servers", the clock in ticks, and the contents of
the next Ready.

This module does not know the node's role. `Raft` owns the replica and passes it to the role objects.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from raftd.core.config import RaftConfig
from raftd.core.log import Log
from raftd.core.lost_entries import KnownLogs
from raftd.core.members import MemberHistory, Members
from raftd.core.messages import Entry, Envelope, HardState, Message
from raftd.core.ready import LogRead, ReadState

LOST_ENTRIES = "commit beyond the log"
"""The reason recorded for ignoring a message that refers to entries which this node acknowledged but no
longer has."""
OTHER_HISTORY = "append contradicts a committed entry"
"""The reason recorded for ignoring a message that conflicts with a committed entry. This can only happen if a
majority has lost entries."""
SECOND_LEADER = "second leader in one term"
UNSENT_ENTRIES = "acknowledgement beyond the log"
"""`SECOND_LEADER` and `UNSENT_ENTRIES` are the reasons recorded for messages that no correct cluster sends,
but that do not show which member is faulty."""


@dataclass(slots=True)
class _Write:
    """A pending write. `durable_index` is lowered if a later write truncates its entries."""

    index: int
    term: int
    durable_index: int
    hard_state: HardState


class Replica:
    """Term, vote, log, clock and outbox.

    Invariants: the term never decreases; the vote is set at most once per term (§5.2); a message that depends
    on a term or vote is not sent before these are on disk.
    """

    __slots__ = (
        "_messages",
        "_messages_after_write",
        "_sync_started_tick",
        "_writes",
        "config",
        "contradictions",
        "durable_hard_state",
        "hard_state",
        "has_waiting_clients",
        "ignored",
        "is_quorum_slow",
        "known_logs",
        "last_sync_ticks",
        "log",
        "log_reads",
        "members",
        "node_id",
        "now",
        "peers",
        "random",
        "reads",
        "snapshot_from",
        "writing_hard_state",
    )

    def __init__(self, config: RaftConfig, random: Random, hard_state: HardState, log: Log) -> None:
        self.config = config
        self.node_id = config.node_id
        self.members = MemberHistory(Members(config.voters, config.learners), config.read_members)
        self.members.on_appended(log.entries_after(log.applied_index))
        self.known_logs = KnownLogs()
        self.peers: tuple[int, ...] = ()
        """The other members, sorted. Messages are sent in this order, so runs are reproducible."""
        self._on_members_changed()
        self.random = random
        self.now = 0
        self.has_waiting_clients = False
        """True if this node has reads or watches waiting for entries to be applied."""
        self.log = log
        self.hard_state = hard_state
        self.writing_hard_state = hard_state
        self.durable_hard_state = hard_state
        self._writes: deque[_Write] = deque()
        self._sync_started_tick = 0
        self.last_sync_ticks = 0
        """How long the last completed sync took."""
        self.is_quorum_slow = False
        """True if the majority has lately been slow to commit, so that a long sync is no sign of a fault."""
        self._messages: list[Envelope] = []
        self._messages_after_write: list[Envelope] = []
        self.reads: list[ReadState] = []
        self.log_reads: list[LogRead] = []
        self.snapshot_from: int | None = None
        self.ignored: Counter[str] = Counter()
        """Remote messages that were dropped, by reason."""
        self.contradictions: list[str] = []
        """The reasons in `ignored` that must be reported to the operator, although this node keeps
        running."""

    @property
    def voters(self) -> tuple[int, ...]:
        return self.members.current.voters

    @property
    def is_voter(self) -> bool:
        """True if this node is a voter according to its own log."""
        return self.node_id in self.voters

    def on_entries_appended(self, entries: Sequence[Entry]) -> bool:
        """Adopt the membership changes among newly appended entries. Return True if there are any."""
        have_members_changed = self.members.on_appended(entries)
        if have_members_changed:
            self.members.on_committed(self.log.commit_index)
            self._on_members_changed()
        return have_members_changed

    def _on_members_changed(self) -> None:
        members = self.members.current
        member_ids = {*members.voters, *members.learners}
        self.peers = tuple(sorted(member_ids - {self.node_id}))
        self.known_logs.retain_only(sorted(member_ids))

    @property
    def term(self) -> int:
        return self.hard_state.term

    def set_term_and_vote(self, term: int, voted_for: int | None) -> None:
        """Set term and vote, which are persisted together so that a crash cannot allow a second vote."""
        old = self.hard_state
        assert term >= old.term, f"term {old.term} → {term}"
        assert term > old.term or old.voted_for in (None, voted_for), (
            f"vote {old.voted_for} → {voted_for} within term {term}"
        )
        if (term, voted_for) != (old.term, old.voted_for):
            self.hard_state = HardState(term, voted_for)

    def election_timeout(self) -> int:
        """Return a new random timeout in ticks. Equal timeouts would split the vote forever (§5.2)."""
        timeout = self.config.election_timeout_ticks
        return self.random.randrange(timeout, 2 * timeout)

    def send(self, to: int, message: Message) -> None:
        """Send a message at once, or after the write if the term and vote are not on disk yet."""
        if self.hard_state is self.durable_hard_state:
            self._messages.append(Envelope(to, message))
        else:
            self._messages_after_write.append(Envelope(to, message))

    def send_after_write(self, to: int, message: Message) -> None:
        """Send a message once the current log, term and vote are on disk."""
        self._messages_after_write.append(Envelope(to, message))

    def finish_read(self, token: int, index: int | None) -> None:
        self.reads.append(ReadState(token, index))

    def ignore(self, reason: str) -> None:
        self.ignored[reason] += 1

    def note_contradiction(self, reason: str) -> None:
        """Drop a message which proves that some member has forgotten a vote or an entry, or is running as two
        processes."""
        self.ignore(reason)
        if reason not in self.contradictions:
            self.contradictions.append(reason)

    def take_messages(self) -> tuple[list[Envelope], list[Envelope]]:
        """Return the messages to send at once, and those to send after the write."""
        taken = self._messages, self._messages_after_write
        self._messages, self._messages_after_write = [], []
        return taken

    def has_output(self) -> bool:
        log = self.log
        return bool(
            self._messages
            or self._messages_after_write
            or self.reads
            or self.log_reads
            or self.snapshot_from is not None
            or self.hard_state is not self.writing_hard_state
            or log.writing_index < log.last_index
            or log.applying_index < log.last_to_apply(self.config.max_unapplied_entries)
        )

    def begin_write(self) -> tuple[HardState | None, list[Entry]]:
        """Return the contents of the next write, and record it as pending."""
        has_state_changed = self.hard_state is not self.writing_hard_state
        entries = self.log.take_unwritten()
        if has_state_changed or entries:
            index, term = (entries[-1].index, entries[-1].term) if entries else (0, 0)
            self._writes.append(_Write(index, term, index, self.hard_state))
            if len(self._writes) == 1:
                self._begin_sync()
        self.writing_hard_state = self.hard_state
        return (self.hard_state if has_state_changed else None), entries

    def on_entries_truncated(self, first_index: int) -> None:
        """Record that the entries from `first_index` on were replaced. No pending write counts for these
        indexes any more, even if an entry with the same index and term reappears later (an ABA race)."""
        if self.members.cut(first_index):
            self._on_members_changed()
        for write in self._writes:
            write.durable_index = min(write.durable_index, first_index - 1)

    def finish_write(self, index: int, term: int) -> None:
        """Record that the oldest pending write that ends with this entry, and all earlier writes, are
        durable."""
        assert any(write.index == index and write.term == term for write in self._writes), (
            f"no pending write ends with entry {index} of term {term}"
        )
        self.last_sync_ticks = self.sync_age_ticks()
        while True:
            write = self._writes.popleft()
            self.log.mark_durable(write.durable_index)
            self.durable_hard_state = write.hard_state
            if write.index == index and write.term == term:
                break
        if self._writes:
            self._begin_sync()

    def _begin_sync(self) -> None:
        """Start timing the next sync, which covers all writes requested so far (group commit)."""
        self._sync_started_tick = self.now

    def sync_age_ticks(self) -> int:
        """Return how long the sync in progress has lasted; 0 if there is none."""
        return self.now - self._sync_started_tick if self._writes else 0

    def is_sync_overdue(self) -> bool:
        """True if the sync in progress has lasted an election timeout, so the disk may be hung."""
        return self.sync_age_ticks() >= self.config.election_timeout_ticks

    def hung_sync_ticks(self) -> int:
        """Return the age at which a sync counts as hung."""
        config = self.config
        factor = config.slow_quorum_factor if self.is_quorum_slow else 1
        return factor * config.hung_sync_timeouts * config.election_timeout_ticks
