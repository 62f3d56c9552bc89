"""Tracks which log entries this node has submitted for applying, applied, and flushed."""

from collections import deque

import trio

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.shared.limits import CACHE_ENTRIES
from raftd.store import ReadTransaction


class ApplyProgress:
    """An entry is submitted to the apply thread, then applied to the memtables, then flushed to LMDB."""

    def __init__(
        self, applied_index: int, applied_term: int, state_machine: StateMachine, reader: ReadTransaction
    ) -> None:
        self.submitted_index = self.applied_index = self.flushed_index = applied_index
        self.flushed_revision = state_machine.current_revision(reader)
        """Every read transaction that starts from now on sees at least this revision."""
        self.applied_revision = self.flushed_revision
        self.awaited_revision = 0
        """The highest revision whose flush somebody waits for."""
        self.revision_flushed = trio.Event()
        """Set, and replaced, whenever `flushed_revision` advances."""
        self.cluster_time_ms = state_machine.cluster_time_ms(reader)
        """The cluster time of the last applied entry."""
        self.compacted_revision = state_machine.compacted_revision(reader)
        self.compaction_pending = state_machine.compaction_pending(reader)
        self.compaction_ended_index = 0
        """The entry that finished the last compaction since this process started."""
        self.policy_index = 0
        """The last applied entry that has changed the policy."""
        self._flush_requested_index = 0
        """The index up to which an immediate flush was last requested."""
        self._terms: deque[tuple[int, int]] = deque([(applied_index, applied_term)], CACHE_ENTRIES)
        """The first index and the term of each of the most recently applied terms."""
        self._unflushed: deque[tuple[int, int]] = deque()
        """Index and last revision of each unflushed entry that created revisions."""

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
            self._unflushed.append((entry.index, applied.revision))

    @property
    def is_compaction_flushed(self) -> bool:
        """True if the pages that compactions have freed show in the store's space."""
        return not self.compaction_pending and self.compaction_ended_index <= self.flushed_index

    def term_at(self, index: int) -> int | None:
        """Return the term of an applied entry; None if it is too old."""
        return next((term for first, term in reversed(self._terms) if first <= index), None)

    def requests_flush(self, is_wanted: bool) -> bool:
        """Return True if the caller is to request a flush now: because it `is_wanted`, somebody waits for a
        revision, the policy has changed (`PolicyReplay`), or a compaction has finished, whose space the flush
        frees."""
        is_awaited = (
            is_wanted
            or self.awaited_revision > self.flushed_revision
            or max(self.compaction_ended_index, self.policy_index)
            > max(self.flushed_index, self._flush_requested_index)
        )
        if not is_awaited or self._flush_requested_index >= self.submitted_index:
            return False
        self._flush_requested_index = self.submitted_index
        return True

    def flushed(self, index: int) -> None:
        """Record that the entries up to `index` are in LMDB."""
        self.flushed_index = index
        reached = self.flushed_revision
        while self._unflushed and self._unflushed[0][0] <= index:
            _, reached = self._unflushed.popleft()
        if reached > self.flushed_revision:
            self.flushed_revision = reached
            flushed, self.revision_flushed = self.revision_flushed, trio.Event()
            flushed.set()
