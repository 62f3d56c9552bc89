"""Holds each read until this node has the state that it must see, and then hands it to an executor.

    arrived --ReadIndex round--> waiting --applied (or flushed)--> executor --> done
    serializable reads ------------^                                |   ^
                                                       backpressure v   | resume
                                                                     held

A linearizable read joins a ReadIndex round that starts after it arrived (thesis §6.4); all reads that are
waiting share the round. The round's index becomes the read's `min_applied_index`, and from there on it is
treated like any other read. `raftd.node.node` drives this module from its turns.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

import trio

from raftd import config
from raftd.core.raft import Raft
from raftd.core.ready import ReadState
from raftd.node.apply_progress import ApplyProgress
from raftd.node.read import Budget, Cost, Read
from raftd.node.read_executors import (
    Executor,
    OnApplyThread,
    ReadAnswer,
    ReadBatch,
    ReadExecutors,
    choose_executor,
)
from raftd.node.slow_work import SlowWork
from raftd.shared import errors
from raftd.shared.admission.unsent import UnsentBytes
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.limits import RETRY_S
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.tasks.containment import name_of, report
from raftd.store import CorruptRecord, Store

PENDING_READS_MAX: Final = OPERATIONS
"""Further reads are refused."""


class ReadScheduler:
    """Invariant: each read finishes exactly once. Until then it is in exactly one of `_arrived`, `_rounds`,
    `_waiting`, `_held`, an executor's queue or a running batch."""

    def __init__(
        self,
        store: Store,
        tables: ApplyProgress,
        on_apply_thread: OnApplyThread,
        wake: Callable[[], None],
        slow_work: SlowWork,
        unsent: UnsentBytes,
    ) -> None:
        """`wake` asks the node for a turn, because `next_due_at` has changed."""
        self.pending = 0
        """The number of unanswered requests."""
        self.served = 0
        self.is_in_memory = False
        """True if the tables fit in the page cache, so that reads on the event loop wait for no disk."""
        self.has_wrong_data = False
        """True while clients' reads are refused, including those in flight. The apply thread may set it."""
        self.on_corruption: Callable[[CorruptRecord], None] = _raise
        """Called when a read meets a corrupt record. If it raises, the node ends."""
        self._unsent = unsent
        self.slow_work = slow_work
        self.executors = ReadExecutors(store, on_apply_thread)
        self._tables = tables
        self._on_apply_thread = on_apply_thread
        self._wake = wake
        self._arrived: list[Read[Any]] = []
        self._rounds: dict[int, list[Read[Any]]] = {}
        self._speculation: tuple[int, int, ReadBatch] | None = None
        """A round's token, and the index at which its only read was started before the round had ended."""
        self._waiting: list[Read[Any]] = []
        self._held: list[Read[Any]] = []
        self._last_token = 0
        self._retry_at = -math.inf
        self._expire_at = math.inf
        self._progress = (-1, -1, -1)
        """Submitted index, applied revision and flushed index when `_waiting` was last examined."""
        self._is_flush_awaited = False
        self._idle_at = math.inf
        self._expedited_index = 0

    def __len__(self) -> int:
        return self.pending

    def add(self, reads: Sequence[Read[Any]]) -> None:
        """Accept reads, or refuse them at once if too many are pending or this node's data are wrong."""
        linearizable, local, refused = [], [], []
        for read in reads:
            if self.has_wrong_data and not read.internal:
                read.done(Status(*errors.WRONG_DATA))
            elif self.pending + read.count > PENDING_READS_MAX:
                refused.append(read)
            else:
                self.pending += read.count
                if read.linearizable:
                    linearizable.append(read)
                else:
                    local.append(read)
        self._park(self._arrived, linearizable)
        self._start(local)
        for read in refused:
            read.done(Status(*errors.TOO_MANY_REQUESTS))

    def begin_round(self, raft: Raft) -> None:
        """Start one ReadIndex round for all reads that have arrived, if a leader is known."""
        if self._arrived and raft.leader is not None and trio.current_time() >= self._retry_at:
            self._last_token += 1
            self._rounds[self._last_token], self._arrived = self._arrived, []
            if self.pending == 1 and len(raft.voters) > 1:
                self._speculate(self._last_token)
            raft.read_index(self._last_token)

    def _speculate(self, token: int) -> None:
        """Fast path: run a lone get on the apply thread while its round is in flight. Without this, a get
        soon after a write takes 30 % longer."""
        (read,), tables = self._rounds[token], self._tables
        is_get = read.cost is Cost.POINT and not (read.needs_flush or read.internal or read.confirms_only)
        is_unflushed = tables.flushed_index < tables.submitted_index
        if is_get and is_unflushed and read.has_capacity() and self._has_state(read):
            batch = ReadBatch(Executor.APPLY_THREAD, [read])
            self._speculation = token, tables.submitted_index, batch
            self._on_apply_thread(batch.run)

    def round_ended(self, state: ReadState) -> None:
        """Release the reads of a round. If it failed, they join a later one."""
        reads = self._rounds.pop(state.token)
        if state.index is None:
            self._arrived = reads + self._arrived
            self._retry_at = trio.current_time() + config.READ_RETRY_S
            return
        if self._speculation is not None and self._speculation[0] == state.token:
            (_, index, batch), self._speculation = self._speculation, None
            if reads and index >= state.index and any(batch.answers) and batch.corruption is None:
                self._settle(batch)
                return
        for read in reads:
            read.min_applied_index = max(read.min_applied_index, state.index)
            if read.confirms_only:
                self._finish(read, b"")
        self._start([read for read in reads if not read.confirms_only])

    def dispatch(self) -> None:
        """Start the waiting reads whose required state is now available."""
        tables = self._tables
        progress = (tables.submitted_index, tables.applied_revision, tables.flushed_index)
        if progress == self._progress:
            return
        if tables.submitted_index != self._progress[0]:
            self._idle_at = trio.current_time() + config.IDLE_FLUSH_S
        self._progress, self._is_flush_awaited = progress, False
        waiting, self._waiting = self._waiting, []
        self._start(waiting)

    @property
    def wants_flush(self) -> bool:
        """True if a read waits for a flush, or if writes have stopped: after a flush, reads run inline."""
        is_idle = self.is_in_memory and trio.current_time() >= self._idle_at
        return self._is_flush_awaited or (is_idle and self._tables.flushed_index < self._progress[0])

    def resume(self) -> None:
        """Retry the reads that backpressure has held, because a client has capacity again."""
        held, self._held = self._held, []
        self._start(held)

    def expire(self) -> None:
        """Fail the reads whose deadline has passed, and drop those that were abandoned."""
        if trio.current_time() < self._expire_at:
            return
        self._expire_at = math.inf
        for reads in (self._arrived, self._waiting, self._held, *self._rounds.values()):
            error = errors.TIMEOUT_APPLIED_INDEX if reads is self._waiting else errors.TIMEOUT
            before = reads[:]
            reads.clear()
            self._park(reads, self._drop_expired(before, error))

    def next_due_at(self) -> float:
        """Return when a failed round is to be retried or a deadline checked; infinite if neither is due."""
        if not self.pending:
            return math.inf
        retries = self._arrived and self._retry_at > trio.current_time()
        return min(self._retry_at, self._expire_at) if retries else self._expire_at

    async def run(self) -> None:
        """Serve the executors' queues until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve, Executor.APPLY_THREAD, SERVER_LIMITS.message_operations_max)
            nursery.start_soon(self._serve, Executor.POINT_WORKER, SERVER_LIMITS.message_operations_max)
            nursery.start_soon(self._serve, Executor.PAGE_WORKER, config.INLINE_READ_KEYS // config.PAGE_KEYS)
            for _ in range(config.MAX_CONCURRENT_SCANS):
                nursery.start_soon(self._serve, Executor.SCAN_WORKERS, 1)
            nursery.start_soon(self._serve, Executor.LARGE_WORKER, 1)

    def _start(self, reads: Sequence[Read[Any]], budget: Budget = Budget.INLINE) -> None:
        """Hand each read whose required state is available to its executor, and park the others."""
        if not reads:
            return
        ready: list[Read[Any]] = []
        behind: list[Read[Any]] = []
        for read in reads:
            (ready if self._has_state(read) else behind).append(read)
        self._park(self._waiting, behind)
        is_loop_free = self.is_in_memory and sum([read.weight for read in ready]) <= config.INLINE_READ_KEYS
        inline = []
        for read in ready:
            executor = choose_executor(
                read, budget, self._is_flushed(read), is_loop_free and read.has_capacity()
            )
            if executor is Executor.EVENT_LOOP:
                inline.append(read)
                continue
            if read.cost is not Cost.POINT:
                read.deadline = math.inf  # ranges take turns, however long the queue is
            self.executors.queues[executor].put(read)
        if inline:
            batch = ReadBatch(Executor.EVENT_LOOP, inline)
            self.executors.run_inline(batch)
            self._settle(batch)
            self._start(inline[len(batch.answers) :], Budget.WORKER)

    def _has_state(self, read: Read[Any]) -> bool:
        """Return True if the read can start. Otherwise trigger the apply or flush that it is waiting for, if
        possible."""
        tables = self._tables
        if read.min_applied_index > tables.submitted_index:
            return False
        if read.min_revision > tables.applied_revision:
            if self._expedited_index < tables.submitted_index:
                # The apply thread defers entries that nobody waited for; any job ends that pause.
                self._expedited_index = tables.submitted_index
                self._on_apply_thread(_ignore)
            return False
        if read.needs_flush and not self._is_flushed(read):
            self._is_flush_awaited = True
            return False
        return True

    def _is_flushed(self, read: Read[Any]) -> bool:
        tables = self._tables
        return read.min_applied_index <= tables.flushed_index and read.min_revision <= tables.flushed_revision

    async def _serve(self, executor: Executor, batch_max: int) -> None:
        queue = self.executors.queues[executor]
        while True:
            taken = await queue.take(batch_max)
            if executor is Executor.LARGE_WORKER:
                await self._unsent.wait_for_capacity()
            await trio.lowlevel.checkpoint_if_cancelled()
            ready: list[Read[Any]] = []
            held: list[Read[Any]] = []
            for read in self._drop_expired(taken, errors.TIMEOUT):
                (ready if read.has_capacity() else held).append(read)
            if held:
                self._park(self._held, held)
                self._wake()
            if ready:
                queue.put_back(await self._run_batch(executor, ready))

    async def _run_batch(self, executor: Executor, reads: list[Read[Any]]) -> list[Read[Any]]:
        """Run reads on another thread, and return those that did not fit in the batch."""
        for read in reads:
            read.deadline = math.inf
        batch = ReadBatch(executor, reads)
        if executor is Executor.APPLY_THREAD:
            await self.executors.run_on_apply_thread(batch)
        else:
            await self.executors.run_on_worker(batch, all(self._is_flushed(read) for read in reads))
        if batch.corruption is not None:
            self.on_corruption(batch.corruption)
        self._settle(batch)
        return reads[len(batch.answers) :]

    def _settle(self, batch: ReadBatch) -> None:
        """Answer the reads of a batch, and retry those that exceeded its budget."""
        over_budget = []
        for read, answer in zip(batch.reads, batch.answers, strict=False):
            if answer is None:
                assert batch.budget is not Budget.UNLIMITED, read
                over_budget.append(read)
            else:
                self.served += 0 if read.internal else read.count
                self._finish(read, answer)
        self._start(over_budget, Budget.WORKER if batch.budget is Budget.INLINE else Budget.UNLIMITED)

    def _park(self, parked: list[Read[Any]], reads: Sequence[Read[Any]]) -> None:
        if not reads:
            return
        parked += reads
        # Nearby deadlines share one sweep. There is a sweep even without a deadline, for abandoned reads.
        now = trio.current_time()
        nearest = min([read.deadline for read in reads])
        due_at = min(max(nearest, now + config.READ_RETRY_S), now + RETRY_S)
        self._expire_at = min(self._expire_at, due_at)

    def _drop_expired(self, reads: Sequence[Read[Any]], error: errors.Error) -> list[Read[Any]]:
        """Finish the reads that are past their deadline or abandoned, and return the others."""
        now = trio.current_time()
        live: list[Read[Any]] = []
        expired: list[Read[Any]] = []
        for read in reads:
            (expired if read.abandoned or read.deadline <= now else live).append(read)
        for read in expired:
            self._finish(read, Status(*error))
        return live

    def _finish(self, read: Read[Any], answer: ReadAnswer) -> None:
        self.pending -= read.count
        try:
            if not read.abandoned:
                read.done(Status(*errors.WRONG_DATA) if self.has_wrong_data and not read.internal else answer)
            self.slow_work.read(read)
        except Exception as error:
            report("callback", error, function=name_of(read.done))


def _raise(error: CorruptRecord) -> None:
    raise error


def _ignore(_: object) -> None:
    pass
