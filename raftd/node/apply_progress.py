"""Tracks which log entries this node has applied and flushed."""

from collections import deque

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.kv.schema.tables import Reader
from raftd.shared.limits import CACHE_ENTRIES


class ApplyProgress:
    """An entry is applied to the memtables, and later flushed to LMDB."""

    def __init__(
        self, applied_index: int, applied_term: int, state_machine: StateMachine, reader: Reader
    ) -> None:
        self.applied_index = self.flushed_index = applied_index
        self.applied_revision = state_machine.current_revision(reader)
        self.cluster_time_ms = state_machine.cluster_time_ms(reader)
        """The cluster time of the last applied entry."""
        self.compacted_revision = state_machine.compacted_revision(reader)
        self.compaction_pending = state_machine.compaction_pending(reader)
        self._compaction_ended_index = 0
        """The entry that finished the last compaction since this process started."""
        self._requested_index = 0
        """The last applied entry that is to be flushed without delay."""
        self._terms: deque[tuple[int, int]] = deque([(applied_index, applied_term)], CACHE_ENTRIES)
        """The first index and the term of each of the most recently applied terms."""

    def on_applied(self, entry: Entry, applied: Applied) -> None:
        self.applied_index = entry.index
        if entry.term != self._terms[-1][1]:
            self._terms.append((entry.index, entry.term))
        has_begun = applied.compacted_revision > self.compacted_revision
        if (has_begun or self.compaction_pending) and not applied.compaction_pending:
            self._compaction_ended_index = entry.index
            self.request_flush(entry.index)  # only the flush frees its space
        self.cluster_time_ms = max(self.cluster_time_ms, applied.cluster_time_ms)
        self.compacted_revision = applied.compacted_revision
        self.compaction_pending = applied.compaction_pending
        self.applied_revision = applied.revision

    @property
    def is_compaction_flushed(self) -> bool:
        """True if `Store.space` reflects all pages that compactions have freed."""
        return not self.compaction_pending and self._compaction_ended_index <= self.flushed_index

    def term_at(self, index: int) -> int | None:
        """Return the term of an applied entry; None if it is too old."""
        return next((term for first, term in reversed(self._terms) if first <= index), None)

    def request_flush(self, index: int) -> None:
        """Ask for the entries up to `index`, which are applied, to be flushed without delay."""
        self._requested_index = max(self._requested_index, index)

    def is_flush_requested(self) -> bool:
        return self._requested_index > self.flushed_index
