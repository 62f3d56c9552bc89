"""The applied state: the tables after the last applied entry, and when their changes are flushed.

To *apply* an entry is to execute it on the in-memory tables; to *flush* is to write their changes to LMDB and
sync. As in an LSM tree, the two are decoupled:

    committed                                         flush thread
    entries  --apply-->  memtables  --freeze-->  immutable memtables  --write, sync-->  data.mdb
                             |                            |                                |
                             +--------- every read sees these three as one state ---------+

No client waits for a flush. A majority already has the entries in its logs, so a put waits for one sync, not
two. (The core ensures that a single node does not commit before its own log is synced.)
`raftd.store.files.pacing` decides how much may accumulate between flushes.

This module has no thread and no clock. `raftd.node.applier` drives it, from one thread at a time.
"""

import math
import random
from collections.abc import Callable

from raftd.core.messages import Entry
from raftd.store.jobs import FlushJob
from raftd.store.limits import (
    BACKGROUND_FLUSH_ROWS,
    FLUSH_DELAY_MS,
    FLUSH_MIN_DELAY_FRACTION,
    MAX_IMMUTABLE_MEMTABLES,
    MAX_TOMBSTONES_SKIPPED,
    MAX_UNFLUSHED_ROWS,
    MERGE_IDLE_S,
    MERGE_INTERVAL_S,
    MIN_UNFLUSHED_BYTES,
    UNFLUSHED_DISK_DIVISOR,
)
from raftd.store.store import Store
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.write_transaction import WriteTransaction


class AppliedState:
    """Holds the memtables, and decides when to flush them. Invariants: entries are applied in log order,
    without gaps. At most one flush is in progress; if the memtables fill up meanwhile, the caller applies
    nothing until that flush has ended (`is_stalled`)."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.tables = store.begin_write()
        self.tables.hand_over = self._add_frozen
        self.flush: FlushJob | None = None
        """The flush in progress."""
        self.flushing_rows = 0
        """The number of rows in that flush."""
        self._applied_index = store.state.applied_index
        disk_share = max(store.space().disk_bytes // UNFLUSHED_DISK_DIVISOR, MIN_UNFLUSHED_BYTES)
        self._max_unflushed_bytes = min(disk_share, store.max_unflushed_bytes)
        # The next flush consists of the active memtables and of the following.
        self._frozen: list[TableChanges] = []
        self._frozen_rows = self._entry_bytes = self._background_rows = 0
        self._is_dirty = False
        self._dirty_since = self._flush_at = math.inf
        self._merge_at = self._idle_at = -math.inf
        """The change buffer, in which flushes collect changed rows, is merged into the tables at the earlier
        of these times: an interval after the last flush began, or once writes have paused."""

    def note_applied(self, entry: Entry) -> None:
        """Record that the next entry has been applied to `tables`."""
        assert entry.index == self._applied_index + 1, (entry.index, self._applied_index)
        self._applied_index = entry.index
        self._entry_bytes += len(entry.payload)
        self._is_dirty = True
        self.tables.begin_entry()

    @property
    def may_run_step(self) -> bool:
        """False while background work has to wait for a flush."""
        return self.flush is None and self._background_rows < BACKGROUND_FLUSH_ROWS

    def run_step(self, step: Callable[[WriteTransaction], bool]) -> bool:
        """Run a step of background work on the tables, and return its result."""
        before = self._unflushed_rows
        has_more = step(self.tables)
        self.tables.begin_entry()
        self._background_rows += max(0, self._unflushed_rows - before)
        self._is_dirty |= self._unflushed_rows > 0
        return has_more

    @property
    def is_stalled(self) -> bool:
        """True if the memtables are full. Nothing more may be applied until their own flush has begun, which
        may have to wait for the flush in progress."""
        return self._entry_bytes >= self._max_unflushed_bytes or self._unflushed_rows >= MAX_UNFLUSHED_ROWS

    def begin_flush_if_due(
        self, now: float, *, is_requested: bool = False, has_background_work: bool = False
    ) -> FlushJob | None:
        """Return the job for the flush thread, if a flush begins now."""
        is_urgent = is_requested or self.is_stalled or self._background_rows >= BACKGROUND_FLUSH_ROWS
        if self.flush is not None:
            self.flush.is_urgent |= is_urgent
            if self.is_stalled:
                self.flush.blocks_applying.set()
            return None
        if self._is_dirty:
            self._idle_at = now + MERGE_IDLE_S
        is_merge_due = self._is_merge_due(now, has_background_work)
        if is_merge_due or (self._is_dirty and (is_urgent or self._are_memtables_due(now))):
            self.flush = self._freeze(is_urgent=is_urgent)
            self._merge_at = now + MERGE_INTERVAL_S
        return self.flush

    def _is_merge_due(self, now: float, has_background_work: bool) -> bool:
        buffer = self._store.change_buffer
        # Merges are not scheduled during background work: that work runs only between flushes, and slow
        # merges would leave it no gap. The flushes that it causes merge the change buffer too.
        is_time = not has_background_work and now >= min(self._merge_at, self._idle_at)
        return not buffer.is_empty and (buffer.is_suspended or is_time)

    def _are_memtables_due(self, now: float) -> bool:
        if self._flush_at == math.inf:
            self._dirty_since = now
            self._flush_at = now + FLUSH_DELAY_MS / 1000 * random.uniform(FLUSH_MIN_DELAY_FRACTION, 1)
        is_due = self._store.pacing.is_due(
            self._entry_bytes, self._unflushed_rows, now - self._dirty_since, self.tables.bulk_deletions
        )
        return is_due or now >= self._flush_at or self._are_reads_slowed()

    def end_flush(self) -> None:
        """Call this when the flush has been reported as done. It drops the flushed rows from the
        memtables."""
        assert self.flush is not None, "no flush is in progress"
        self.tables.mark_flushed(self.flush.changes)
        self.flush = None

    def close(self) -> FlushJob | None:
        """Return the job for the final flush, or None if there are no unflushed changes. Another flush may
        still be in progress."""
        last = self._freeze(is_urgent=True) if self._is_dirty else None
        for job in (self.flush, last):
            if job is not None:
                job.is_urgent = True
                job.blocks_applying.set()
        self.tables.close()
        return last

    @property
    def _unflushed_rows(self) -> int:
        return self._frozen_rows + self.tables.changes

    def _add_frozen(self, changes: TableChanges) -> None:
        self._frozen_rows += sum([len(rows.inserted) + len(rows.changed) for rows in changes.values()])
        self._frozen.append(changes)

    def _are_reads_slowed(self) -> bool:
        return (
            len(self._frozen) >= MAX_IMMUTABLE_MEMTABLES
            or self.tables.tombstones_skipped >= MAX_TOMBSTONES_SKIPPED
        )

    def _freeze(self, *, is_urgent: bool) -> FlushJob:
        self._add_frozen(self.tables.freeze())
        self.tables.begin_entry()
        job = FlushJob(self._frozen, self._applied_index, is_urgent, self._entry_bytes)
        self.flushing_rows, self._frozen = self._frozen_rows, []
        self._frozen_rows = self._entry_bytes = self._background_rows = self.tables.bulk_deletions = 0
        self._is_dirty, self._flush_at = False, math.inf
        return job
