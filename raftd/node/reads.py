"""Reads wait here until the state that they must see is there, and are then executed.

A linearizable read waits for a ReadIndex round that begins after the read has arrived (thesis §6.4), then
until the state at that index is applied *and committed to disk on this node*, because a read transaction sees
only what is committed. Gets and ranges of the latest state do not wait for that commit: if it is yet to come,
the thread that applies entries executes the gets, and makes a view for the ranges. All reads that have
gathered share one round and one transaction, and one change of threads unless they are small.
`raftd.node.node` owns Raft and drives this module; services call `Node.read`.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import trio

from raftd import config
from raftd.core.raft import Raft
from raftd.core.ready import ReadState
from raftd.kv.schema.tables import Reader
from raftd.node.read_batch import LARGE, ReadBatch, Run, run_applied, run_committed, run_early, run_small
from raftd.node.read_queue import R as R
from raftd.node.read_queue import Read as Read
from raftd.node.read_queue import ReadQueue
from raftd.node.speculative_reads import SpeculativeReads
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.log import get_logger
from raftd.shared.tasks.future import Future
from raftd.shared.transport.server.send_buffers import SendBuffers
from raftd.store import AppliedView, CorruptRecord, ReadTransaction, Store, WriteTransaction

log = get_logger()

_T = TypeVar("_T")
ReadApplied = Callable[[Callable[[WriteTransaction], None]], None]
"""Has a function called as `WriteJob.read`."""


@dataclass(slots=True)
class _Round:
    reads: list[Read[Any]]
    index: int | None = None
    ahead: SpeculativeReads | None = None


class Reads:
    """Invariant: a read is in `_arrived`, one of `_rounds`, `_behind`, `_held`, a queue or a batch until its
    `done` is called, once, or never if the read was abandoned."""

    def __init__(
        self,
        store: Store,
        current_revision: Callable[[Reader], int],
        wake: Callable[[], None],
        read_applied: ReadApplied,
        turn: Callable[[], None] = lambda: None,
    ) -> None:
        """`wake` is called when `next_due_at` has changed and the node does not know it, `turn` when
        `release` would answer a read."""
        self._read_applied = read_applied
        self.served = 0
        self.is_in_memory = False
        """True if no read has to wait for a disk: then small ones are executed on the Trio thread."""
        self.has_wrong_data = False
        """True while clients' reads are refused, including those in flight. The apply thread may set it."""
        self._wake = wake
        self._turn = turn
        self._store = store
        self._current_revision = current_revision
        self.pending = 0
        """Requests that have no answer yet."""
        self._arrived: list[Read[Any]] = []
        self._rounds: dict[int, _Round] = {}
        self._behind: list[Read[Any]] = []
        self._held: list[Read[Any]] = []
        """Reads whose clients have no room for the answers."""
        self._points = ReadQueue()
        self._uncommitted = ReadQueue()
        """Small reads whose state is applied, or is being applied, and not committed."""
        self._next_ahead = -math.inf
        self._pages = ReadQueue()
        self._scans = ReadQueue()
        self._large = ReadQueue()
        self.damage_found: Callable[[CorruptRecord], None] = _raise
        """Called when a read has met a damaged record. It may raise that, which ends the node."""
        self.unsent = SendBuffers()
        """Counts what clients have to take."""
        self._running: list[ReadBatch] = []
        self._last_token = 0
        self._retry_at = -math.inf
        self._expire_at = math.inf
        self._durable_applied_index = -1
        self._applying_index = -1
        self._is_quiet_at = math.inf
        self._advances = 0

    def __len__(self) -> int:
        return self.pending

    @property
    def is_in_threads(self) -> bool:
        """True if a thread still uses the store, including one that was left behind at the end of `run`."""
        return any(not batch.ended for batch in self._running)

    def add(self, reads: Sequence[Read[Any]]) -> None:
        """Take reads, or refuse them at once if too many are pending or the data are wrong."""
        taken, refused = [], []
        for read in reads:
            if self.has_wrong_data and not read.internal:
                read.done(Status(*errors.WRONG_DATA))
            elif self.pending + read.count > config.MAX_PENDING_READS:
                refused.append(read)
            else:
                self.pending += read.count
                taken.append(read)
        local = [read for read in taken if not read.linearizable]
        self._wait(self._arrived, [read for read in taken if read.linearizable] if local else taken)
        if local:
            reached = max(0, self._durable_applied_index)
            self._wait(self._behind, [read for read in local if read.min_applied_index > reached])
            self._execute([read for read in local if read.min_applied_index <= reached])
        for read in refused:
            read.done(Status(*errors.TOO_MANY_REQUESTS))

    def begin_round(self, raft: Raft, applying_index: int = 0) -> None:
        """Begin one ReadIndex round for all reads that have arrived, unless no leader is known."""
        if not self._arrived or raft.leader is None or trio.current_time() < self._retry_at:
            return
        self._last_token += 1
        begun = self._rounds[self._last_token] = _Round(self._arrived)
        self._arrived = []
        is_committed = self.is_in_memory and applying_index <= self._durable_applied_index
        if len(raft.voters) > 1 and not is_committed:  # a member alone answers its own question at once
            # Before the question leaves: the other thread gets the GIL while it is being sent.
            self._read_ahead(begun, applying_index)
        raft.read_index(self._last_token)

    def round_ended(self, state: ReadState) -> None:
        """Note the index of a round; if the round has failed, its reads join a later one."""
        if state.index is None:
            failed = self._rounds.pop(state.token)
            self._arrived = failed.reads + self._arrived
            self._retry_at = trio.current_time() + config.READ_RETRY_S
        else:
            ended = self._rounds[state.token]
            ended.index = state.index
            confirmed = [read for read in ended.reads if read.confirms_only]
            if confirmed:
                ended.reads = [read for read in ended.reads if not read.confirms_only]
                for read in confirmed:
                    self._finish(read, b"")

    def release(self, applying_index: int, durable_applied_index: int) -> bool:
        """Execute the reads that the committed state covers, and small ones that the applied one does. Return
        True if committing what is being applied would serve a read, or may serve one: nobody knows at which
        index the revision is that the reads in `_behind` wait for. Return True as well if nobody writes any
        more: then the next reads need no other thread."""
        now = trio.current_time()
        if applying_index != self._applying_index:
            self._applying_index, self._is_quiet_at = applying_index, now + config.COMMIT_WHEN_QUIET_S
        self._behind = self._begin_applied(self._behind, applying_index)
        if durable_applied_index != self._durable_applied_index:
            self._durable_applied_index = durable_applied_index
            self._advances += 1
            behind, self._behind = self._behind, []
            self._execute(behind)
        waiting = bool(self._behind) or (
            self.is_in_memory and durable_applied_index < applying_index and now >= self._is_quiet_at
        )
        for token, ended in list(self._rounds.items()):
            if ended.index is None:
                continue
            if ended.ahead is not None and not self._take_ahead(ended, ended.ahead, ended.index):
                continue
            if ended.index <= durable_applied_index:
                del self._rounds[token]
                self._execute(ended.reads)
            elif ended.index <= applying_index:
                for read in ended.reads:
                    # Nothing before that may answer it, wherever it runs in the end.
                    read.min_applied_index = max(read.min_applied_index, ended.index)
                ended.reads = self._begin_applied(ended.reads, applying_index)
                if ended.reads:
                    waiting = True
                else:
                    del self._rounds[token]
        return waiting

    def _read_ahead(self, begun: _Round, applying_index: int) -> None:
        """Execute the small reads of a round that has begun, if their state is likely to be the one that the
        leader will name."""
        if trio.current_time() < self._next_ahead:
            return
        small = [read for read in begun.reads if read.run_early is not None and not read.scan]
        if (
            small
            and sum(read.count for read in small) <= config.READS_AHEAD
            and all(read.has_room() for read in small)
        ):
            begun.ahead = SpeculativeReads(small, applying_index, self._current_revision, self._turn)
            self._read_applied(begun.ahead.execute)

    def _take_ahead(self, ended: _Round, ahead: SpeculativeReads, index: int) -> bool:
        """Finish the reads of a round that were executed ahead. Return False if they are being executed."""
        if ahead.applied_index < index:
            self._next_ahead = trio.current_time() + config.READ_AHEAD_PAUSE_S
        elif ahead.is_coming():
            if not ahead.is_there():
                return False
            if ahead.damaged is not None:
                self.damage_found(ahead.damaged)
            outcomes = ahead.outcomes()
            for read in ended.reads:
                if (outcome := outcomes.get(read)) is not None:
                    self.served += 0 if read.internal else read.count
                    self._finish(read, outcome)
            ended.reads = [read for read in ended.reads if read not in outcomes]
        ended.ahead = None
        return True

    def _begin_applied(self, reads: list[Read[Any]], applying_index: int) -> list[Read[Any]]:
        """Execute the reads among these that need no commit and whose state is being applied. Return the
        others."""
        early: list[Read[Any]] = []
        scans: list[Read[Any]] = []
        others: list[Read[Any]] = []
        for read in reads:
            if read.min_applied_index > applying_index:
                others.append(read)
            elif read.run_applied is not None:
                scans.append(read)
            else:
                (others if read.scan or read.run_early is None else early).append(read)
        self._uncommitted.put(early)
        self._execute(scans)
        return others

    def expire(self) -> None:
        """Answer the reads whose deadline has passed while they waited for a leader, a round or a state."""
        now = trio.current_time()
        if now < self._expire_at:
            return
        self._expire_at = math.inf
        waiting = [
            (self._arrived, errors.TIMEOUT),
            (self._behind, errors.TIMEOUT_APPLIED_INDEX),
            (self._held, errors.TIMEOUT),
        ]
        for ended in self._rounds.values():
            why = errors.TIMEOUT if ended.index is None else errors.TIMEOUT_APPLIED_INDEX
            waiting.append((ended.reads, why))
        for reads, why in waiting:
            before = reads[:]
            reads.clear()
            self._wait(reads, self._live(before, now, why))

    def next_due_at(self) -> float:
        """Return when something has to be done here even if nothing happens: to try a failed round again, or
        to meet a deadline. Infinite if there is no such time."""
        if not self.pending:
            return math.inf
        retries = self._arrived and self._retry_at > trio.current_time()
        return min(self._retry_at, self._expire_at) if retries else self._expire_at

    async def run(self) -> None:
        """Execute reads until cancelled: reads of single keys and of pages in batches, and beside them a few
        ranges at a time."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_queue, self._points, config.MAX_READ_BATCH)
            nursery.start_soon(self._run_queue, self._uncommitted, config.MAX_READ_BATCH)
            nursery.start_soon(self._run_queue, self._pages, config.PAGES_TOGETHER)
            for _ in range(config.MAX_CONCURRENT_SCANS):
                nursery.start_soon(self._run_queue, self._scans, 1)
            nursery.start_soon(self._run_large)

    def go_on(self) -> None:
        """Continue with reads that were held back, because a client has room again."""
        held, self._held = self._held, []
        self._execute(held)

    def _wait(self, waiting: list[Read[Any]], reads: Sequence[Read[Any]]) -> None:
        if not reads:
            return
        waiting += reads
        # Reads are not looked through for each deadline by itself, but they are now and then even without
        # one, for those that were abandoned.
        now = trio.current_time()
        nearest = min([read.deadline for read in reads])
        due_at = min(max(nearest, now + config.READ_RETRY_S), now + config.READ_SWEEP_S)
        self._expire_at = min(self._expire_at, due_at)

    def _live(self, reads: Sequence[Read[Any]], now: float, why: errors.Error) -> Sequence[Read[Any]]:
        """Answer the reads that are past their deadline or abandoned, and return the others."""
        live: list[Read[Any]] = []
        over: list[Read[Any]] = []
        for read in reads:
            (over if read.abandoned or read.deadline <= now else live).append(read)
        for read in over:
            self._finish(read, Status(*why))
        return live

    def _execute(self, reads: Sequence[Read[Any]]) -> None:
        """Execute reads whose state is committed."""
        if reads and self.is_in_memory:
            reads = self._execute_here(reads)
        self._points.put([read for read in reads if not read.scan])
        scans = [read for read in reads if read.scan]
        for read in scans:  # they take turns, however long the queue is
            read.has_begun, read.deadline = True, math.inf
        self._pages.put([read for read in scans if read.is_page])
        self._scans.put([read for read in scans if not read.is_page])

    def _execute_here(self, reads: Sequence[Read[Any]]) -> Sequence[Read[Any]]:
        """Execute small reads at once, and return the others. A single range took a fifth more time where it
        changed threads."""
        small = [
            read
            for read in reads
            if read.is_small and read.min_applied_index <= self._durable_applied_index and read.has_room()
        ]
        if not small or sum([read.cost_keys for read in small]) > config.KEYS_READ_HERE:
            return reads
        batch = ReadBatch(small)
        with suppress(Exception):
            self._execute_committed(batch, run_small)
        if batch.damaged is not None:
            return reads  # a thread will meet the same, and end the node and not a caller
        answered = set()
        for read, outcome in zip(small, batch.outcomes, strict=False):
            if outcome is not None and outcome is not LARGE:
                answered.add(read)
                self.served += 0 if read.internal else read.count
                self._finish(read, outcome)
        return [read for read in reads if read not in answered]

    async def _run_queue(self, queue: ReadQueue, limit: int) -> None:
        limiter = trio.CapacityLimiter(1)
        while True:
            reads = await queue.take(limit)
            ready: list[Read[Any]] = []
            held: list[Read[Any]] = []
            for read in self._live(reads, trio.current_time(), errors.TIMEOUT):
                (ready if read.has_room() else held).append(read)
            if held:
                self._wait(self._held, held)
                self._wake()
            if ready:
                queue.put_back(await self._execute_batch(ready, limiter, early=queue is self._uncommitted))

    async def _run_large(self) -> None:
        """Make large replies, one after the other."""
        limiter = trio.CapacityLimiter(1)
        while True:
            reads = await self._large.take(1)
            # It ends: the server drops a large reply of which a client takes nothing.
            await self.unsent.wait_below(config.LARGE_REPLIES_BYTES, math.inf)
            if live := self._live(reads, trio.current_time(), errors.TIMEOUT):
                await self._execute_batch(live, limiter)

    async def _execute_batch(
        self, reads: Sequence[Read[Any]], limiter: trio.CapacityLimiter, *, early: bool = False
    ) -> Sequence[Read[Any]]:
        """Answer the reads; return those that were not executed. `early`: by the thread that applies
        entries."""
        await trio.lowlevel.checkpoint_if_cancelled()
        needs_view = not early and any(map(self._needs_no_commit, reads))
        others = [read for read in reads if read.run_applied is None] if needs_view else []
        reads = [read for read in reads if read not in others]
        for read in reads:
            read.has_begun = True
        advances = self._advances
        batch = ReadBatch(reads)
        if early:
            await self._where_applied(
                lambda applied: batch.execute(applied, run_early, self._current_revision(applied), math.inf)
            )
        else:
            view = await self._where_applied(lambda applied: applied.view()) if needs_view else None
            self._running.append(batch)
            # A range may take longer than there is time to stop.
            await trio.to_thread.run_sync(
                self._execute_in_thread, batch, view, limiter=limiter, abandon_on_cancel=True
            )
            self._running.remove(batch)
        if batch.damaged is not None:
            self.damage_found(batch.damaged)
        for read, outcome in zip(reads, batch.outcomes, strict=False):
            if outcome is LARGE:
                assert read.run_large is not None, read
                read.run = read.run_applied = read.run_large
                read.run_large, read.deadline = None, math.inf
                self._large.put([read])
            elif outcome is not None:
                self.served += 0 if read.internal else read.count
                self._finish(read, outcome)
            elif early or needs_view:  # it would take long, or nobody knows when its revision comes
                read.run_early = read.run_applied = None
                self._put_off(read, is_there=read.min_applied_index <= self._durable_applied_index)
            else:
                is_behind = read.min_applied_index or batch.revision < read.min_revision
                assert is_behind, f"{read} put off at {batch.revision}"
                self._put_off(read, is_there=advances != self._advances)
        return [*reads[len(batch.outcomes) :], *others]

    def _put_off(self, read: Read[Any], *, is_there: bool) -> None:
        """Have a read executed later, or now if the committed state may cover it: perhaps no commit
        follows."""
        if is_there:
            self._execute([read])
        else:
            self._wait(self._behind, [read])
            self._wake()

    async def _where_applied(self, function: Callable[[WriteTransaction], _T]) -> _T:
        """Call a function on the thread that applies entries, after all that is being applied now."""
        token, ended = trio.lowlevel.current_trio_token(), trio.Event()
        results: list[_T] = []

        def call(transaction: WriteTransaction) -> None:
            results.append(function(transaction))
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(ended.set)

        self._read_applied(call)
        await ended.wait()
        return results.pop()

    def _needs_no_commit(self, read: Read[Any]) -> bool:
        """True if a read is to see entries that are applied and not committed."""
        return read.run_applied is not None and read.min_applied_index > self._durable_applied_index

    def _execute_in_thread(self, batch: ReadBatch, view: AppliedView | None) -> None:
        try:
            if view is None:
                self._execute_committed(batch, run_committed)
            else:
                with closing(view):
                    batch.execute(view, run_applied, self._current_revision(view), math.inf)
        finally:
            batch.ended = True

    def _execute_committed(self, batch: ReadBatch, run: Run[ReadTransaction]) -> None:
        with self._store.read() as transaction:
            waits_for_index = any(read.min_applied_index for read in batch.reads)
            applied_index = transaction.applied_index if waits_for_index else 0
            batch.execute(transaction, run, self._current_revision(transaction), applied_index)

    def _finish(self, read: Read[Any], outcome: Serialized | list[bytes] | Exception) -> None:
        self.pending -= read.count
        if not read.abandoned:
            read.done(Status(*errors.WRONG_DATA) if self.has_wrong_data and not read.internal else outcome)


def _raise(error: CorruptRecord) -> None:
    raise error


async def answered(add: Callable[[Read[R]], None], read: Read[R]) -> R:
    """Hand the read over by `add` and return its answer. Raises what the read does, and Status if it has not
    begun at its deadline."""
    answer = Future[R | Exception]()
    read.done = answer.set
    add(read)
    try:
        result = await answer.wait(read.deadline)
        if result is None and read.has_begun:
            result = await answer.wait()
    finally:
        read.abandoned = answer.value is None
    if result is None:
        raise Status(*errors.TIMEOUT)
    if isinstance(result, Exception):
        raise result
    return result
