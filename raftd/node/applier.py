"""Applies committed entries on the event loop, so that reads there always see the current state.

Under one GIL, a thread for applying would add no parallelism, and every read would have to visit it. So the
event loop owns the applied state, and applies entries in slices between its other work.

Small entries that have only write sets are applied in *batches*, which share most of the cost.

The event loop cannot know beforehand what an entry costs: one short command may delete a million keys. So it
*attempts* each entry within a budget of rows. If the budget runs out, the attempt is undone, and the state is
*lent* to a worker thread, which applies the entry while the loop keeps sending heartbeats. All other work
that may block also goes to a worker: lazy deletions, freeing large memtables, and every entry while the page
cache is cold.

Invariants:
- While the state is lent, the loop does not touch it. Reads wait, and the leader defers any command whose
  evaluation would need the state.
- Whenever the state is not lent, it is exactly at the end of an entry, and `on_applied` has been called up to
  that entry.
- After an entry has failed halfway, nothing more is flushed.

The price is that a large entry first wastes a few milliseconds on its attempt, and that reads wait while the
worker has the state.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

import trio

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.kv.decoded_entry import DecodedEntry
from raftd.kv.entry_cost import cost_of, leading_batch
from raftd.kv.schema.payload_codec import compacts
from raftd.kv.schema.tables import Reader
from raftd.node.page_cache import PageCache
from raftd.node.slow_work import SlowWork
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.log import get_logger
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.waiters import Waiters
from raftd.store import AppliedState, AppliedView, FlushJob, NeedsWorker, Store, WriteTransaction

log = get_logger()

ENTRY_ROWS_MAX: Final = 8192
"""The budget of an entry on the event loop: about 10 ms."""
COMPACTION_STEP_ROWS: Final = 8192
"""Each step of a compaction adds this to its entry's budget, so that the step stays on the event loop. A
worker would have to win the GIL back after every row, while reads and writes waited for it."""
SLICE_ROWS: Final = 4096
"""After this many rows, the loop serves its sockets and timers before it applies the next entry."""
FREED_ROWS_MAX: Final = 16_384
"""After a flush of more rows than this, a worker frees the memtables."""
APPLY_DELAY_S: Final = 0.02
DELAYED_ENTRIES_MAX: Final = 8
"""Entries that nobody waits for are applied after `APPLY_DELAY_S`, or once there are `DELAYED_ENTRIES_MAX` of
them. Applying each entry at once would hold up the reply to its client, or the sync of the next entry."""
LOAN_S: Final = 0.1
"""A worker begins no further entry after this time, because replies, reads and flushes wait for the state."""
BACKGROUND_PAUSE_S: Final = 0.005
"""The pause between two steps of background work, if clients or entries are waiting for the state."""


class Applier:
    """The node calls `step` in each turn, and runs `run`."""

    def __init__(
        self,
        store: Store,
        state_machine: StateMachine,
        slow_work: SlowWork,
        *,
        on_applied: Callable[[Entry, Applied], None],
        submit_flush: Callable[[FlushJob], None],
        turn: Callable[[], None],
    ) -> None:
        """`on_applied` is called within a turn, in log order; for a batch, once with its last entry. `turn`
        runs a turn now."""
        self._store = store
        self._state_machine = state_machine
        self._slow_work = slow_work
        self._on_applied = on_applied
        self._submit_flush = submit_flush
        self._turn = turn
        self._state = AppliedState(store)
        self.tables = self._state.tables
        """The current state, for the event loop to read unless it `is_lent`."""
        self.is_lent = False
        self.page_cache = PageCache(store.data.path, store.data.size_bytes)
        self.tables.is_cached = self.page_cache.check
        self.before_compaction: list[Callable[[WriteTransaction, Entry], None]] = []
        """Called before each attempt to apply an entry that begins a compaction. The callbacks must not
        write."""
        self.after_apply: list[Callable[[WriteTransaction, Applied], None]] = []
        """Called after each entry or batch, on the thread that has applied it. The callbacks must not
        write."""
        self.last_index = store.state.applied_index
        """The last committed entry that has been added."""
        self.compaction_step_s = 0.0
        """How long a worker has taken for the last step of a compaction."""
        self._entries: deque[Entry] = deque()
        """The committed entries that are not applied yet. Raft's limits bound them."""
        self._worker_results: deque[tuple[Entry, Applied]] = deque()
        """The entries that a worker has applied, with their results, until the next turn reports them."""
        self._apply_at = self._background_at = math.inf
        """When the delayed entries and the next step of background work are due, on Trio's clock."""
        self._flush_check_at = -math.inf
        """When to check again whether a flush is due. While the state is unchanged, only time can make a
        flush due, so not every turn has to check."""
        self._is_apply_due = False
        """True if the delayed entries were due when the current slice began."""
        self._slice_rows = 0
        """The rows that the current slice has touched."""
        self._has_background_work = state_machine.is_deleting(self.tables)
        self._has_flush_ended = False
        self._worker_job: Callable[[], None] | None = None
        """The job for which the state is lent, or is about to be lent."""
        self._job_ready = Waiters()
        self._loan_lock = trio.Lock()
        """Held while the state is lent. The lock is fair, so a waiting `view` is served before the next
        loan."""
        self._worker_lock = threading.Lock()
        """Held by the worker thread. A stopping node may have abandoned that thread, and waits for it
        here."""
        self._is_closed = False
        self._has_failed = False

    def add(self, entries: Sequence[Entry]) -> None:
        """Queue committed entries."""
        if not self._entries:
            self._apply_at = current_time() + APPLY_DELAY_S
        self._entries.extend(entries)
        self.last_index = entries[-1].index

    def on_flushed(self) -> None:
        self._has_flush_ended = True
        self._flush_check_at = -math.inf

    @property
    def is_in_memory(self) -> bool:
        """True if the pages in use are cached, so that the event loop can read them without blocking."""
        return self.page_cache.is_warm

    @property
    def is_stalled(self) -> bool:
        """True while full memtables keep entries from being applied (backpressure)."""
        return not self.is_lent and self._state.is_stalled

    @property
    def flush(self) -> FlushJob | None:
        """The flush that the flush thread has yet to report."""
        return None if self._has_flush_ended else self._state.flush

    @property
    def is_readable(self) -> bool:
        """True if the event loop can read `tables` now without blocking."""
        return not self.is_lent and self.page_cache.check()

    def begin_slice(self) -> None:
        """Note that the loop has served its other work, so that a new slice of entries may follow."""
        self._slice_rows = 0
        self.page_cache.check()
        self._is_apply_due = len(self._entries) >= DELAYED_ENTRIES_MAX or current_time() >= self._apply_at

    def next_due_at(self) -> float:
        """Return when the applier next needs a turn; infinite if it needs none."""
        if self._worker_job is not None:
            return math.inf
        if not self._entries or self._state.is_stalled:
            return self._background_at
        is_due = self._slice_rows >= SLICE_ROWS or len(self._entries) >= DELAYED_ENTRIES_MAX
        return -math.inf if is_due else min(self._apply_at, self._background_at)

    def report_results(self) -> None:
        """Report the entries that a worker has applied. A turn begins with this."""
        while self._worker_results and not self.is_lent:
            self._report(*self._worker_results.popleft())

    def step(self, *, is_awaited: bool, is_flush_requested: Callable[[], bool]) -> None:
        """Do what is due: apply a slice of entries, begin or end a flush, or lend the state.

        `is_awaited` means that somebody waits for the entries. `is_flush_requested` is called after they are
        applied, because applying an entry may request a flush.

        A finished flush is ended first, since that may end a stall, and the next flush cannot begin earlier.
        Lending comes last, and happens at most once, because afterwards the loop must leave the state alone.
        A background step that is due goes ahead of an entry that needs the worker; otherwise a steady flow of
        such entries would keep a lazy deletion from ever finishing.
        """
        is_due, self._is_apply_due = self._is_apply_due, False
        if self._worker_job is not None:
            return
        state = self._state
        now = current_time()
        if self._has_flush_ended:
            self._has_flush_ended = False
            if state.flushing_rows > FREED_ROWS_MAX:
                self._lend(state.end_flush)
                return
            with self._store.storage_errors:
                state.end_flush()
        needs_worker = False
        if self._entries and (is_awaited or is_due):
            needs_worker = not self._apply_slice()
        is_requested = is_flush_requested()
        if is_requested or now >= self._flush_check_at:
            self._flush_check_at = now + APPLY_DELAY_S
            flush = state.begin_flush_if_due(
                now, is_requested=is_requested, has_background_work=self._has_background_work
            )
            if flush is not None:
                self._submit_flush(flush)
        if not (self._has_background_work and state.may_run_step):
            self._background_at = math.inf
        elif self._background_at == math.inf:
            self._background_at = now + BACKGROUND_PAUSE_S if is_awaited or self._entries else now
        if now >= self._background_at:
            self._background_at = math.inf
            self._lend(self._run_background_step)
        elif needs_worker:
            entry_count = 1 if self.is_in_memory else len(self._entries)
            self._lend(partial(self._apply_on_worker, entry_count))

    async def view(self) -> AppliedView:
        """Return a stable view of the current state for a worker thread, which must close it."""
        async with self._loan_lock:
            if self.is_lent:  # the node is stopping, so the state will never be returned
                await trio.sleep_forever()
            await trio.lowlevel.checkpoint_if_cancelled()
            with self._store.storage_errors:
                return self.tables.view()

    async def read[T](self, work: Callable[[Reader], T], limiter: trio.CapacityLimiter) -> T:
        """Run one of the node's own reads on the current state: at once if it is small, else on a worker."""
        if self.is_readable:
            with suppress(NeedsWorker), self._store.storage_errors:
                return self.tables.attempt(SLICE_ROWS, partial(work, self.tables))
        with closing(await self.view()) as view:
            return await trio.to_thread.run_sync(self._read_view, work, view, limiter=limiter)

    # On the event loop.

    def _apply_slice(self) -> bool:
        """Apply entries until the slice is used up. Return False if the next one needs a worker."""
        while self._entries and self._slice_rows < SLICE_ROWS and not self._state.is_stalled:
            if not self.is_in_memory:
                return False
            try:
                entry, applied = self._apply_within_budget()
            except NeedsWorker:
                return False
            self._slice_rows += self.tables.rows_touched
            self._report(entry, applied)
        return True

    def _apply_within_budget(self) -> tuple[Entry, Applied]:
        batch = leading_batch(self._entries)
        rows_max = ENTRY_ROWS_MAX
        payload = batch[0].payload
        if payload is not None and payload.groups:
            cost = cost_of(payload)
            if cost.is_slow:
                raise NeedsWorker
            rows_max += cost.compaction_steps * COMPACTION_STEP_ROWS
        attempt = partial(self.tables.attempt, rows_max, partial(self._attempt, batch))
        return self._apply_next(batch, attempt)

    def _attempt(self, batch: list[DecodedEntry]) -> Applied:
        applied = self._apply(batch)
        # A divergence raises an alarm, which is synced to disk before anything can read the entry's effects.
        if applied.divergence is not None:
            raise NeedsWorker
        return applied

    def _report(self, entry: Entry, applied: Applied) -> None:
        self._has_background_work = applied.is_deleting
        self._flush_check_at = -math.inf
        self._on_applied(entry, applied)

    def _lend(self, job: Callable[[], None]) -> None:
        self._worker_job = job
        self._flush_check_at = -math.inf
        self._job_ready.unpark()

    async def run(self) -> None:
        """Lend the state to a worker thread whenever `step` asks for it, until cancelled.

        The turn that follows a loan runs before the lock is released. That turn reports what the worker has
        applied, so a caller of `view` never gets a state that is ahead of `on_applied`. If this task is
        cancelled, `is_lent` stays True, because the abandoned worker may still be writing.
        """
        # Our own limiter, because Trio's default one may be exhausted.
        limiter = trio.CapacityLimiter(1)
        while True:
            while self._worker_job is None:
                await self._job_ready.park()
            async with self._loan_lock:
                self.is_lent = True
                job = partial(self._work, self._worker_job)
                await trio.to_thread.run_sync(job, limiter=limiter, abandon_on_cancel=True)
                self.is_lent = False
                self._worker_job = None
                self.begin_slice()
                self._turn()

    async def close(self) -> bool:
        """Apply the remaining entries, and submit the last flush. Return False on timeout."""
        self.is_lent = True
        with trio.move_on_after(REQUEST_TIMEOUT_S) as timeout:
            limiter = trio.CapacityLimiter(1)
            await trio.to_thread.run_sync(self._close_on_worker, limiter=limiter, abandon_on_cancel=True)
        return not timeout.cancelled_caught

    # On either thread.

    def _apply(self, batch: list[DecodedEntry]) -> Applied:
        first_entry = batch[0].entry
        if compacts(first_entry.payload):
            for prepare in self.before_compaction:
                prepare(self.tables, first_entry)
        return self._state_machine.apply_batch(self.tables, batch)

    def _apply_next(self, batch: list[DecodedEntry], apply: Callable[[], Applied]) -> tuple[Entry, Applied]:
        """Call `apply`, which applies this batch from the front of the queue."""
        last_entry = batch[-1].entry
        try:
            with self._store.storage_errors:
                began_at = time.monotonic()
                applied = apply()
                self._slow_work.note(last_entry, time.monotonic() - began_at)
                for _ in batch:
                    self._state.note_applied(self._entries.popleft())
                for callback in self.after_apply:
                    callback(self.tables, applied)
        except NeedsWorker:
            raise
        except BaseException:
            self._has_failed = True
            raise
        return last_entry, applied

    # On a worker thread.

    def _read_view[T](self, work: Callable[[Reader], T], view: AppliedView) -> T:
        with self._store.storage_errors, self.page_cache.counting_faults():
            return work(view)

    def _work(self, job: Callable[[], None]) -> None:
        with self._worker_lock:
            if self._is_closed:
                return
            try:
                with self._store.storage_errors, self.page_cache.counting_faults():
                    job()
            except BaseException:
                self._has_failed = True
                raise

    def _apply_unbounded(self) -> tuple[Entry, Applied]:
        batch = [DecodedEntry(self._entries[0])]
        began_at = time.monotonic()
        result = self._apply_next(batch, partial(self._apply, batch))
        payload = batch[0].payload
        if payload is not None and cost_of(payload).compaction_steps:
            self.compaction_step_s = time.monotonic() - began_at
        return result

    def _apply_on_worker(self, count: int) -> None:
        deadline = time.monotonic() + LOAN_S
        with self._store.scattered_reads():
            for number in range(count):
                # Apply the first entry even if the memtables are full. It had room before its attempt, and
                # undoing the attempt may be what filled them; every further attempt would do so again.
                if number == 0 or not self._state.is_stalled:
                    self._worker_results.append(self._apply_unbounded())
                if time.monotonic() >= deadline:
                    break

    def _run_background_step(self) -> None:
        self._has_background_work = self._state.run_step(self._state_machine.background_step)

    def _close_on_worker(self) -> None:
        with self._worker_lock:
            self._is_closed = True
            try:
                while self._entries and not (self._has_failed or self._state.is_stalled):
                    self._apply_unbounded()
            except Exception as error:  # the next start applies this entry again, and reports the error
                log.warning("an entry could not be applied during shutdown", reason=str(error))
            last_flush = self._state.close()
            if last_flush is not None and not self._has_failed:
                self._submit_flush(last_flush)
