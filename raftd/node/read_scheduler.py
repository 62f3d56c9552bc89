"""Holds each read until this node has the state that it must see, and then runs it.

    arrived --ReadIndex round--> waiting --applied--> event loop --too large--> worker --> done
    serializable reads ------------^                    |    ^
                                           backpressure v    | resume
                                                         held

A linearizable read joins a ReadIndex round that starts after the read arrived (thesis §6.4); all reads that
are waiting share the round. The round's index becomes the read's `min_applied_index`, and from then on the
read is treated like any other. The event loop attempts it on the current state, within a budget of rows. Only
a read that exceeds this budget goes to a worker thread. `raftd.node.node` drives this module from its turns.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import trio

from raftd import config
from raftd.core.raft import Raft
from raftd.core.ready import ReadState
from raftd.node.applier import Applier
from raftd.node.apply_progress import ApplyProgress
from raftd.node.read import Budget, Cost, Read, read_nothing
from raftd.node.read_queue import ReadQueue
from raftd.node.read_workers import ReadAnswer, ReadBatch, ReadWorkers, reply_bytes, run_one
from raftd.node.slow_work import SlowWork
from raftd.serving.admission.unsent import UnsentBytes
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.limits import RETRY_S
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import name_of, report
from raftd.store import FATAL_STORE_ERRORS, CorruptRecord, Store
from raftd.store.limits import BYTES_PER_ROW

PENDING_READS_MAX: Final = OPERATIONS
"""While this many requests are pending, further reads are refused."""
INLINE_ROWS_MAX: Final = 4096
"""The budget of a read on the event loop: about 5 ms, which is enough for a page of 1,000 keys."""
SLICE_ROWS: Final = 8192
"""After this many rows, the loop serves its sockets and timers before it runs the next read."""
ROWS_PER_READ: Final = 32
"""What a read costs apart from its rows."""
INLINE_RETRIES_MAX: Final = 32
"""How often a read is retried on the event loop after it has spent its budget on sorting unflushed keys. This
many retries suffice to sort full memtables."""
NETWORK_S_PER_ROUND: Final = 0.001
"""For every this many seconds that a round spends on the network, one more round may be in flight."""


class ReadScheduler:
    """Invariant: each read finishes exactly once. Until then it is in exactly one of `_awaiting_round`,
    `_rounds`, `_awaiting_state`, `_held`, one of the queues, or a running batch."""

    def __init__(
        self,
        store: Store,
        applier: Applier,
        tables: ApplyProgress,
        wake: Callable[[], None],
        slow_work: SlowWork,
        unsent: UnsentBytes,
    ) -> None:
        """`wake` asks the node for a turn."""
        self.pending = 0
        """The number of unanswered requests."""
        self.served = 0
        self.has_wrong_data = False
        """True while clients' reads are refused, including those in flight. Any thread may set it."""
        self.on_corruption: Callable[[CorruptRecord], None] = _raise
        """Called when a read meets a corrupt record. If it raises, the node ends."""
        self.network_s: Callable[[], float] = lambda: 0.0
        """Returns how much of a round's duration is spent on the network."""
        self._rounds_max = 1
        self._unsent = unsent
        self.slow_work = slow_work
        self.workers = ReadWorkers(store, applier)
        self._applier = applier
        self._tables = tables
        self._wake = wake
        self._awaiting_round: list[Read[Any]] = []
        self._may_have_serializable = False
        """False if all reads in `_awaiting_round` are linearizable."""
        self._rounds: dict[int, list[Read[Any]]] = {}
        """The reads of each round in flight, by its token."""
        self._awaiting_state: list[Read[Any]] = []
        self._held: list[Read[Any]] = []
        """The reads whose clients have no capacity for a reply."""
        # Separate queues, so that cheap reads never wait behind costly ones.
        self._for_loop = ReadQueue()
        self._for_small_worker = ReadQueue()
        self._for_range_workers = ReadQueue()
        self._for_large_worker = ReadQueue()
        self._slice_rows = 0
        self._last_round_token = 0
        self._retry_at = -math.inf
        self._expire_at = math.inf
        self._examined_at_indexes = (-1, -1)
        """The applied index and the flushed index when `_awaiting_state` was last examined."""

    def __len__(self) -> int:
        return self.pending

    def add(self, reads: Sequence[Read[Any]]) -> None:
        """Accept reads, or refuse them at once if too many are pending or this node's data is wrong."""
        for_round = []
        without_round = []
        refused = []
        for read in reads:
            if self.has_wrong_data and not read.internal:
                read.done(errors.WRONG_DATA.status())
            elif self.pending + read.count > PENDING_READS_MAX:
                refused.append(read)
            else:
                self.pending += read.count
                if read.linearizable:
                    for_round.append(read)
                elif read.named_revision > self._tables.applied_revision:
                    for_round.append(read)
                    self._may_have_serializable = True
                else:
                    without_round.append(read)
        self._park(self._awaiting_round, for_round)
        self._start(without_round)
        for read in refused:
            read.done(errors.TOO_MANY_REQUESTS.status())

    @property
    def is_turn_needed(self) -> bool:
        """True if a turn would help a read now: by beginning its round, or by applying entries."""
        return bool(self._awaiting_state) or (
            bool(self._awaiting_round) and len(self._rounds) < self._rounds_max
        )

    def begin_round(self, raft: Raft) -> None:
        """Start one ReadIndex round for all reads that have arrived, if a leader is known. Without one,
        the serializable reads among them are answered from the state that this member has.

        A read never joins a round that has already begun. The leader may have chosen that round's index
        before some write that was acknowledged before the read arrived, and the read would then miss that
        write.

        A round costs the cluster more than several small reads do. So, as in etcd, the reads that arrive
        during one round share the next round. Rounds overlap only on a slow network.
        """
        if raft.leader is None and self._may_have_serializable:
            self._may_have_serializable = False
            arrived = self._awaiting_round
            self._awaiting_round = [read for read in arrived if read.linearizable]
            self._start([read for read in arrived if not read.linearizable])
        may_begin = bool(self._awaiting_round) and len(self._rounds) < self._rounds_max
        if may_begin and raft.leader is not None and current_time() >= self._retry_at:
            self._last_round_token += 1
            self._rounds[self._last_round_token] = self._awaiting_round
            self._awaiting_round = []
            raft.read_index(self._last_round_token)

    def on_round_ended(self, state: ReadState) -> None:
        """Release the reads of a round. If the round failed, they join a later one."""
        reads = self._rounds.pop(state.token)
        self._rounds_max = 1 + int(self.network_s() / NETWORK_S_PER_ROUND)
        if state.index is None:
            self._awaiting_round = reads + self._awaiting_round
            self._may_have_serializable = True
            self._retry_at = current_time() + config.READ_RETRY_S
            return
        for read in reads:
            read.min_applied_index = max(read.min_applied_index, state.index)
            if read.confirms_only:
                self._finish(read, b"")
        self._start([read for read in reads if not read.confirms_only])

    def begin_slice(self) -> None:
        """Note that the loop has served its other work, so that a new slice of reads may follow."""
        self._slice_rows = 0

    def dispatch(self) -> None:
        """Run the reads whose required state is now available."""
        indexes = (self._tables.applied_index, self._tables.flushed_index)
        if indexes != self._examined_at_indexes:
            self._examined_at_indexes = indexes
            waiting, self._awaiting_state = self._awaiting_state, []
            self._start(waiting)
        self._serve_on_loop()

    def resume(self) -> None:
        """Retry the reads that backpressure has held, because a client has capacity again."""
        held, self._held = self._held, []
        self._start(held)

    def expire(self) -> None:
        """Fail the reads whose deadline has passed, and drop those that were abandoned."""
        if current_time() < self._expire_at:
            return
        self._expire_at = math.inf
        for reads in (self._awaiting_round, self._awaiting_state, self._held, *self._rounds.values()):
            error = errors.TIMEOUT_APPLIED_INDEX if reads is self._awaiting_state else errors.TIMEOUT
            parked_reads = reads[:]
            reads.clear()
            self._park(reads, self._drop_expired(parked_reads, error))

    def refuse_unreachable(self) -> None:
        """Fail the reads that wait for a later revision, because no more entries will be applied."""
        revision = self._tables.applied_revision
        unreachable_reads = [read for read in self._awaiting_state if read.min_revision > revision]
        self._awaiting_state = [read for read in self._awaiting_state if read.min_revision <= revision]
        for read in unreachable_reads:
            self._finish(read, errors.REVISION_UNREACHABLE.status())

    def refuse_waiting(self, refusal: errors.Status) -> None:
        """Fail the clients' reads that wait for the leader or for entries."""
        refused: list[Read[Any]] = []
        for reads in (self._awaiting_round, self._awaiting_state, *self._rounds.values()):
            refused += [read for read in reads if not read.internal]
            reads[:] = [read for read in reads if read.internal]
        for read in refused:
            self._finish(read, refusal.copy())

    def next_due_at(self) -> float:
        """Return when a failed round is to be retried or a deadline checked; infinite if neither is due."""
        if not self.pending:
            return math.inf
        is_retry_pending = self._awaiting_round and self._retry_at > current_time()
        return min(self._retry_at, self._expire_at) if is_retry_pending else self._expire_at

    async def run(self) -> None:
        """Serve the workers' queues until cancelled."""
        async with trio.open_nursery() as nursery:
            small_batch_max = SERVER_LIMITS.message_operations_max
            nursery.start_soon(self._serve_on_worker, self._for_small_worker, Budget.WORKER, small_batch_max)
            for _ in range(config.MAX_CONCURRENT_SCANS):
                nursery.start_soon(self._serve_on_worker, self._for_range_workers, Budget.WORKER, 1)
            nursery.start_soon(self._serve_on_worker, self._for_large_worker, Budget.UNLIMITED, 1)

    def _start(self, reads: Sequence[Read[Any]]) -> None:
        """Queue each read whose required state is available, and park the others."""
        if not reads:
            return
        waiting_reads: list[Read[Any]] = []
        for read in reads:
            if not self._has_state(read):
                waiting_reads.append(read)
            elif read.run is read_nothing:  # a barrier need not wait while a worker has the state
                self._answer(read, b"")
            elif read.cost is Cost.SCAN or not self._applier.is_in_memory:
                self._leave_to_worker(read)
            else:
                self._for_loop.put(read)
        self._park(self._awaiting_state, waiting_reads)
        self._serve_on_loop()

    def _has_state(self, read: Read[Any]) -> bool:
        """Return True if the read can start. If it is only waiting for a flush, request the flush."""
        tables = self._tables
        if read.min_applied_index > tables.applied_index or read.min_revision > tables.applied_revision:
            return False
        if not read.needs_flush:
            return True
        if read.min_revision:  # flushes are tracked by index, so convert the revision
            read.min_applied_index, read.min_revision = tables.applied_index, 0
        if read.min_applied_index <= tables.flushed_index:
            return True
        if not tables.is_flush_requested():
            self._wake()
        tables.request_flush(read.min_applied_index)
        return False

    def _serve_on_loop(self) -> None:
        """Run queued reads until the slice is used up. While a worker has the state, the reads wait for the
        turn after the worker has returned it.

        A read whose client has no capacity is held before it runs, not after, so that no reply takes up
        memory. Running the read later is safe, because its indexes are only a minimum: a newer state is
        equally correct.
        """
        while self._for_loop and not self._applier.is_lent:
            if self._slice_rows >= SLICE_ROWS:
                self._wake()
                return
            read = self._for_loop.pop()
            assert read is not None
            if read.is_abandoned:
                self._finish(read, errors.TIMEOUT.status())
            elif not read.has_capacity():
                self._hold([read])
            elif not self._applier.is_in_memory:
                self._leave_to_worker(read)
            elif (answer := self._attempt(read)) is not None:
                self._answer(read, answer)
            elif self._applier.tables.has_sorted_keys and read.retries < INLINE_RETRIES_MAX:
                # The read may well be small, and a worker would begin by sorting all unflushed rows again.
                read.retries += 1
                self._for_loop.put(read)
            else:
                self._leave_to_worker(read)

    def _attempt(self, read: Read[Any]) -> ReadAnswer | None:
        """Run a read on the event loop. Return None if a worker has to."""
        tables = self._applier.tables
        try:
            answer = tables.attempt(INLINE_ROWS_MAX, partial(run_one, read, tables, Budget.INLINE))
        except FATAL_STORE_ERRORS:
            return None  # let a worker hit the error, which then stops the node rather than the caller's task
        self._slice_rows += ROWS_PER_READ + tables.rows_touched + reply_bytes(answer) // BYTES_PER_ROW
        tables.trim_read_cache()
        return answer

    def _leave_to_worker(self, read: Read[Any]) -> None:
        if read.is_inline_only:
            self._finish(read, errors.FETCH_SEPARATELY.status())
        elif read.cost is Cost.SMALL:
            self._for_small_worker.put(read)
        else:
            read.deadline = math.inf  # ranges take turns, however long the queue is
            self._for_range_workers.put(read)

    async def _serve_on_worker(self, queue: ReadQueue, budget: Budget, batch_max: int) -> None:
        while True:
            taken = await queue.take(batch_max)
            if budget is Budget.UNLIMITED:
                await self._unsent.wait_for_capacity()
            await trio.lowlevel.checkpoint_if_cancelled()
            ready: list[Read[Any]] = []
            held: list[Read[Any]] = []
            for read in self._drop_expired(taken, errors.TIMEOUT):
                if read.has_capacity():
                    ready.append(read)
                else:
                    held.append(read)
            self._hold(held)
            if ready:
                queue.put_back(await self._run_batch(ReadBatch(ready, budget)))

    async def _run_batch(self, batch: ReadBatch) -> Sequence[Read[Any]]:
        """Run reads on another thread, and return those that did not fit in the batch."""
        for read in batch.reads:
            read.deadline = math.inf
        await self.workers.run(batch)
        if batch.corruption is not None:
            self.on_corruption(batch.corruption)
        for read, answer in zip(batch.reads, batch.answers, strict=False):
            if answer is not None:
                self._answer(read, answer)
            else:
                assert batch.budget is not Budget.UNLIMITED, read
                self._for_large_worker.put(read)
        return batch.reads[len(batch.answers) :]

    def _hold(self, reads: Sequence[Read[Any]]) -> None:
        if reads:
            self._park(self._held, reads)
            self._wake()

    def _answer(self, read: Read[Any], answer: ReadAnswer) -> None:
        self.served += 0 if read.internal else read.count
        self._finish(read, answer)

    def _park(self, parked: list[Read[Any]], reads: Sequence[Read[Any]]) -> None:
        """Add reads to one of the lists that `expire` sweeps, and schedule the sweep."""
        if not reads:
            return
        parked += reads
        # Nearby deadlines share one sweep. There is a sweep even without a deadline, for abandoned reads.
        now = current_time()
        nearest_deadline = min([read.deadline for read in reads])
        due_at = min(max(nearest_deadline, now + config.READ_RETRY_S), now + RETRY_S)
        self._expire_at = min(self._expire_at, due_at)

    def _drop_expired(self, reads: Sequence[Read[Any]], error: errors.Error) -> list[Read[Any]]:
        """Finish the reads that are past their deadline or abandoned, and return the others."""
        now = current_time()
        live: list[Read[Any]] = []
        expired: list[Read[Any]] = []
        for read in reads:
            if read.is_abandoned or read.deadline <= now:
                expired.append(read)
            else:
                live.append(read)
        for read in expired:
            self._finish(read, error.status())
        return live

    def _finish(self, read: Read[Any], answer: ReadAnswer) -> None:
        self.pending -= read.count
        try:
            if not read.is_abandoned:
                read.done(errors.WRONG_DATA.status() if self.has_wrong_data and not read.internal else answer)
            self.slow_work.on_read(read)
        except Exception as error:
            report("callback", error, function=name_of(read.done))


def _raise(error: CorruptRecord) -> None:
    raise error
