"""State that all roles share: Figure 2's state of all servers, the clock in ticks, and the content of the
next Ready.

This module does not know which role the node plays. `Raft` owns one replica and lends it to the role objects.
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
"""The reason for which a message is ignored that speaks of entries which this node has acknowledged, and does
not have any more."""
OTHER_HISTORY = "append contradicts a committed entry"
"""The reason for which a message is ignored whose sender has another entry where this node has a committed
one. That can only be if a majority has lost entries."""


@dataclass(slots=True)
class _Write:
    """A write that the node was asked for. `durable_index` sinks if a later write cuts its entries."""

    index: int
    term: int
    durable_index: int
    hard_state: HardState


class Replica:
    """Term, vote, log, clock and outbox.

    Invariants: the term never falls; within a term the vote is set at most once (§5.2); a message that
    speaks of a term or vote not yet on disk never leaves before it is (hazards 1–4).
    """

    __slots__ = (
        "_messages",
        "_messages_after_write",
        "_sync_started_tick",
        "_writes",
        "config",
        "durable_hard_state",
        "hard_state",
        "ignored",
        "is_awaited",
        "known_logs",
        "log",
        "log_reads",
        "members",
        "node_id",
        "now",
        "peers",
        "random",
        "reads",
        "snapshot_from",
        "syncing_index",
        "writing_hard_state",
    )

    def __init__(self, config: RaftConfig, random: Random, hard_state: HardState, log: Log) -> None:
        self.config = config
        self.node_id = config.node_id
        self.members = MemberHistory(Members(config.voters, config.learners), config.read_members)
        self.members.appended(log.entries_after(log.applied_index))
        self.known_logs = KnownLogs()
        self.peers: tuple[int, ...] = ()
        """The other members, in ascending order: messages leave in this order, so runs are repeatable."""
        self._members_changed()
        self.random = random
        self.now = 0
        self.is_awaited = False
        """True if somebody at this node waits for entries to be applied."""
        self.log = log
        self.hard_state = hard_state
        self.writing_hard_state = hard_state
        self.durable_hard_state = hard_state
        self._writes: deque[_Write] = deque()
        self._sync_started_tick = 0
        self.syncing_index = 0
        """The last entry of the sync under way, if there is one."""
        self._messages: list[Envelope] = []
        self._messages_after_write: list[Envelope] = []
        self.reads: list[ReadState] = []
        self.log_reads: list[LogRead] = []
        self.snapshot_from: int | None = None
        self.ignored: Counter[str] = Counter()
        """Remote messages that were dropped, by reason."""

    @property
    def voters(self) -> tuple[int, ...]:
        return self.members.present.voters

    @property
    def is_voter(self) -> bool:
        """True if this node may vote for itself, as far as its log says."""
        return self.node_id in self.voters

    def entries_appended(self, entries: Sequence[Entry]) -> bool:
        """Take up members that entries name which have been appended. Return True if there are any."""
        changed = self.members.appended(entries)
        if changed:
            self.members.committed(self.log.commit_index)
            self._members_changed()
        return changed

    def _members_changed(self) -> None:
        members = self.members.present
        everybody = {*members.voters, *members.learners}
        self.peers = tuple(sorted(everybody - {self.node_id}))
        self.known_logs.forget_others(sorted(everybody))

    @property
    def term(self) -> int:
        return self.hard_state.term

    def set_term_and_vote(self, term: int, voted_for: int | None) -> None:
        """Set term and vote, which always change together (hazard 1)."""
        old = self.hard_state
        assert term >= old.term, f"term {old.term} → {term}"
        assert term > old.term or old.voted_for in (None, voted_for), (
            f"vote {old.voted_for} → {voted_for} within term {term}"
        )
        if (term, voted_for) != (old.term, old.voted_for):
            self.hard_state = HardState(term, voted_for)

    def election_timeout(self) -> int:
        """Return a new random wait in ticks: equal timers would split votes for ever (§5.2, hazard 17)."""
        timeout = self.config.election_timeout_ticks
        return self.random.randrange(timeout, 2 * timeout)

    def send(self, to: int, message: Message) -> None:
        """Send a message at once, unless it would tell of a term that is not on disk yet."""
        if self.hard_state is self.durable_hard_state:
            self._messages.append(Envelope(to, message))
        else:
            self._messages_after_write.append(Envelope(to, message))

    def send_after_write(self, to: int, message: Message) -> None:
        """Send a message that depends on the present log, term and vote, once they are on disk."""
        self._messages_after_write.append(Envelope(to, message))

    def finish_read(self, token: int, index: int | None) -> None:
        self.reads.append(ReadState(token, index))

    def ignore(self, reason: str) -> None:
        self.ignored[reason] += 1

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
        """Return the content of the next write, which is under way from now on."""
        changed = self.hard_state is not self.writing_hard_state
        entries = self.log.take_unwritten()
        if changed or entries:
            index, term = (entries[-1].index, entries[-1].term) if entries else (0, 0)
            self._writes.append(_Write(index, term, index, self.hard_state))
            if len(self._writes) == 1:
                self._begin_sync()
        self.writing_hard_state = self.hard_state
        return (self.hard_state if changed else None), entries

    def entries_cut(self, first_index: int) -> None:
        """Note that entries from `first_index` on were replaced. No write under way makes them durable any
        more, even if an entry with the same index and term returns later (the ABA race of hazard 27)."""
        if self.members.cut(first_index):
            self._members_changed()
        for write in self._writes:
            write.durable_index = min(write.durable_index, first_index - 1)

    def finish_write(self, index: int, term: int) -> None:
        """Note that the oldest write under way that ended with this entry, and all before it, are durable."""
        assert any(write.index == index and write.term == term for write in self._writes), (
            f"no write under way ends with entry {index} of term {term}"
        )
        while True:
            write = self._writes.popleft()
            self.log.mark_durable(write.durable_index)
            self.durable_hard_state = write.hard_state
            if write.index == index and write.term == term:
                break
        if self._writes:
            self._begin_sync()

    def _begin_sync(self) -> None:
        """Begin the next sync, which takes everything that was asked for by the end of the last one (group
        commit)."""
        self._sync_started_tick = self.now
        self.syncing_index = self.log.writing_index

    def sync_age_ticks(self) -> int:
        """Return how long the sync under way has lasted; 0 if there is none."""
        return self.now - self._sync_started_tick if self._writes else 0

    def is_sync_overdue(self) -> bool:
        """True if the sync under way has lasted an election timeout (hazard 18)."""
        return self.sync_age_ticks() >= self.config.election_timeout_ticks
