"""Runs reads whose state has been applied: on the event loop, on the apply thread, or on a worker thread.

`choose_executor` makes the choice. Reads that run together share one transaction and one thread switch.
"""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from enum import Enum
from typing import Any, Final, TypeVar

import trio

from raftd import config
from raftd.kv.schema.key_encoding import KEYS
from raftd.kv.schema.tables import Reader
from raftd.node.read import Budget, Cost, Read
from raftd.node.read_queue import ReadQueue
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.tasks import event_loop
from raftd.store import FATAL_STORE_ERRORS, AppliedView, CorruptRecord, Store, WriteTransaction

_T = TypeVar("_T")
ReadAnswer = Serialized | list[bytes] | Exception
OnApplyThread = Callable[[Callable[[WriteTransaction], None]], None]
"""Calls a function on the apply thread, after all entries that were submitted before."""


class Executor(Enum):
    """Where a read runs. Every executor except the event loop has its own queue, so that cheap reads never
    wait behind costly ones."""

    EVENT_LOOP = "event loop"
    APPLY_THREAD = "apply thread"
    POINT_WORKER = "point worker"
    PAGE_WORKER = "page worker"
    SCAN_WORKERS = "scan workers"
    LARGE_WORKER = "large worker"


_BUDGETS: Final = {
    Executor.EVENT_LOOP: Budget.INLINE,
    Executor.APPLY_THREAD: Budget.INLINE,
    Executor.LARGE_WORKER: Budget.UNLIMITED,
}


def choose_executor(read: Read[Any], budget: Budget, is_flushed: bool, is_loop_free: bool) -> Executor:
    """Return where to run a read that needs at least `budget`.

    `is_flushed`: LMDB has the state that the read must see. `is_loop_free`: the event loop can take the read
    without waiting for a disk or exceeding its share.
    """
    if budget is Budget.UNLIMITED:
        return Executor.LARGE_WORKER
    if budget is Budget.INLINE and read.cost is not Cost.SCAN and is_flushed and is_loop_free:
        return Executor.EVENT_LOOP  # a thread switch adds a fifth to the time of a single range
    if read.cost is Cost.POINT:
        return Executor.POINT_WORKER if is_flushed else Executor.APPLY_THREAD
    return Executor.PAGE_WORKER if read.cost is Cost.PAGE else Executor.SCAN_WORKERS


class ReadBatch:
    """Reads that run in one transaction.

    `answers` is in the order of `reads`, with None for a read that exceeded its budget. It is shorter than
    `reads` if the replies reached the batch's limit of bytes.
    """

    def __init__(self, executor: Executor, reads: Sequence[Read[Any]]) -> None:
        self.reads = reads
        self.budget = _BUDGETS.get(executor, Budget.WORKER)
        self.answers: list[ReadAnswer | None] = []
        self.corruption: CorruptRecord | None = None
        self.has_ended = False

    def run(self, reader: Reader, points_only: bool = False) -> None:
        size_bytes = 0
        for read in self.reads:
            if size_bytes > config.MAX_READ_BATCH_BYTES:
                break
            answer = None if points_only and read.cost is not Cost.POINT else self._run_one(read, reader)
            self.answers.append(answer)
            if isinstance(answer, bytes | Chunks):
                size_bytes += len(answer)
            elif isinstance(answer, list):
                size_bytes += sum(map(len, answer))

    def _run_one(self, read: Read[Any], reader: Reader) -> ReadAnswer | None:
        try:
            began = time.monotonic()
            answer: ReadAnswer | None = read.run(reader, self.budget)
            read.running_s += time.monotonic() - began
            return answer
        except CorruptRecord as corruption:
            self.corruption = corruption
            return Status(*errors.WRONG_DATA)
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:
            # Fail only this read. If it crashed the node, the client's retries would crash the others too.
            return error


class ReadExecutors:
    """The threads that run reads, and their queues."""

    def __init__(self, store: Store, on_apply_thread: OnApplyThread) -> None:
        self._store = store
        self._on_apply_thread = on_apply_thread
        self.queues: dict[Executor, ReadQueue] = {
            executor: ReadQueue() for executor in Executor if executor is not Executor.EVENT_LOOP
        }
        self._in_threads: list[ReadBatch] = []

    @property
    def uses_store(self) -> bool:
        """True while a worker thread is reading, even one that was abandoned at shutdown."""
        return any(not batch.has_ended for batch in self._in_threads)

    def run_inline(self, batch: ReadBatch) -> None:
        """Run a batch on the event loop. After a store error the batch has no answers and is retried on a
        worker, where the same error stops the node rather than the caller's task."""
        with suppress(Exception), self._store.read() as transaction:
            has_ranges = any(read.cost is not Cost.POINT for read in batch.reads)
            batch.run(transaction, has_ranges and transaction.count(KEYS) > config.INLINE_RANGE_TABLE_KEYS)
        if batch.corruption is not None:
            batch.answers.clear()

    async def run_on_apply_thread(self, batch: ReadBatch) -> None:
        await self._call_on_apply_thread(batch.run)

    async def run_on_worker(self, batch: ReadBatch, is_flushed: bool) -> None:
        view = None if is_flushed else await self._call_on_apply_thread(lambda applied: applied.view())
        self._in_threads.append(batch)
        # Our own limiter: the number of tasks bounds the threads, and Trio's default one may be exhausted.
        # A range may outlast the time allowed for shutdown, so its thread can be abandoned.
        limiter = trio.CapacityLimiter(math.inf)
        await trio.to_thread.run_sync(self._work, batch, view, limiter=limiter, abandon_on_cancel=True)
        self._in_threads.remove(batch)

    def _work(self, batch: ReadBatch, view: AppliedView | None) -> None:
        try:
            if view is None:
                with self._store.read() as transaction:
                    batch.run(transaction)
            else:
                with closing(view):
                    batch.run(view)
        finally:
            batch.has_ended = True

    async def _call_on_apply_thread(self, function: Callable[[WriteTransaction], _T]) -> _T:
        call_on_trio, ended = event_loop.call_from_thread(), trio.Event()
        results: list[_T] = []

        def call(transaction: WriteTransaction) -> None:
            results.append(function(transaction))
            with suppress(trio.RunFinishedError):
                call_on_trio(ended.set)

        self._on_apply_thread(call)
        await ended.wait()
        return results.pop()
