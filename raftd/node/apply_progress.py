"""The progress of this node's tables: entries are applied, then committed to LMDB, where readers see them."""

from collections import deque

import trio

from raftd.config import MAX_TERMS_REMEMBERED
from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.schema.log_entry import Applied
from raftd.store import ReadTransaction


class ApplyProgress:
    """Entries are submitted to the apply thread, then applied, then committed to LMDB with others."""

    def __init__(
        self, applied_index: int, applied_term: int, state_machine: StateMachine, reader: ReadTransaction
    ) -> None:
        self.submitted_index = self.applied_index = self.flushed_index = applied_index
        self.flushed_revision = state_machine.current_revision(reader)
        """Every read transaction that begins from now on sees at least this revision."""
        self.applied_revision = self.flushed_revision
        self.awaited_revision = 0
        """Somebody waits until this revision is committed."""
        self.revision_flushed = trio.Event()
        """Set, and replaced, when `flushed_revision` has grown."""
        self.cluster_time_ms = state_machine.cluster_time_ms(reader)
        """That of the last entry that was applied."""
        self.compacted_revision = state_machine.compacted_revision(reader)
        self.compaction_pending = state_machine.compaction_pending(reader)
        self.compaction_ended_index = 0
        """The entry that ended the last compaction of this run."""
        self._terms: deque[tuple[int, int]] = deque([(applied_index, applied_term)], MAX_TERMS_REMEMBERED)
        """First index and term of the newest terms among the applied entries."""
        self._uncommitted: deque[tuple[int, int]] = deque()
        """Index and last revision of each applied entry that made revisions and is not committed."""

    def applied(self, entry: Entry, applied: Applied) -> None:
        self.applied_index = entry.index
        if entry.term != self._terms[-1][1]:
            self._terms.append((entry.index, entry.term))
        has_begun = applied.compacted_revision > self.compacted_revision
        if (has_begun or self.compaction_pending) and not applied.compaction_pending:
            self.compaction_ended_index = entry.index
        self.cluster_time_ms = max(self.cluster_time_ms, applied.cluster_time_ms)
        self.compacted_revision = applied.compacted_revision
        self.compaction_pending = applied.compaction_pending
        self.applied_revision = applied.revision
        if applied.first_revision <= applied.revision:
            self._uncommitted.append((entry.index, applied.revision))

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry that was applied; None if that was too long ago."""
        return next((term for first, term in reversed(self._terms) if first <= index), None)

    def committed(self, index: int) -> None:
        """Entries up to `index` are in LMDB."""
        self.flushed_index = index
        reached = self.flushed_revision
        while self._uncommitted and self._uncommitted[0][0] <= index:
            _, reached = self._uncommitted.popleft()
        if reached > self.flushed_revision:
            self.flushed_revision = reached
            committed, self.revision_flushed = self.revision_flushed, trio.Event()
            committed.set()
