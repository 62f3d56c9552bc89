"""Runs the reads that are too large for the event loop: on worker threads, on a stable view of the state.

A reply's size is unknown until it is built. A reply that does not fit in memory is discarded, and its read
runs again later. Large replies stay in chunks, because joining 100 MB blocks the process for 50 ms.
"""

import math
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import trio

from raftd import config
from raftd.kv.schema.tables import Reader
from raftd.node.applier import Applier
from raftd.node.read import Budget, Read, Replies
from raftd.shared import errors
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.store import FATAL_STORE_ERRORS, AppliedView, CorruptRecord, NeedsWorker, Store

ReadAnswer = Serialized | Replies | Exception


def run_one(read: Read[Any], reader: Reader, budget: Budget) -> ReadAnswer | None:
    """Return a read's reply or its error, or None if it needs a larger budget. Raises the store's errors."""
    began = time.monotonic()
    try:
        answer: ReadAnswer | None = read.run(reader, budget)
    except NeedsWorker:
        return None
    except FATAL_STORE_ERRORS:
        raise
    except Exception as error:
        # Fail only this read. If it crashed the node, the client's retries would crash the others too.
        return error
    read.running_s += time.monotonic() - began
    return answer


def reply_bytes(answer: ReadAnswer | None) -> int:
    if isinstance(answer, list):
        return sum(map(len, filter(None, answer)))
    return len(answer) if isinstance(answer, (bytes, Chunks)) else 0  # building a union is slow


class ReadBatch:
    """Reads that share one view and one thread switch.

    `answers` is in the order of `reads`, with None for a read that exceeded its budget. It is shorter than
    `reads` if the replies reached the batch's limit of bytes.
    """

    def __init__(self, reads: Sequence[Read[Any]], budget: Budget) -> None:
        self.reads = reads
        self.budget = budget
        self.answers: list[ReadAnswer | None] = []
        self.corruption: CorruptRecord | None = None
        self.has_ended = False

    def run(self, reader: Reader) -> None:
        size_bytes = 0
        for read in self.reads:
            if size_bytes > config.MAX_READ_BATCH_BYTES:
                break
            try:
                answer = run_one(read, reader, self.budget)
            except CorruptRecord as corruption:
                self.corruption = corruption
                answer = errors.WRONG_DATA.status()
            self.answers.append(answer)
            size_bytes += reply_bytes(answer)


class ReadWorkers:
    """Runs each batch of reads on a worker thread, and tracks the threads that are still reading."""

    def __init__(self, store: Store, applier: Applier) -> None:
        self._store = store
        self._applier = applier
        self._in_threads: list[ReadBatch] = []

    @property
    def is_using_store(self) -> bool:
        """True while a worker thread is reading, even one that was abandoned at shutdown."""
        return any(not batch.has_ended for batch in self._in_threads)

    async def run(self, batch: ReadBatch) -> None:
        view = await self._applier.view()
        self._in_threads.append(batch)
        # Our own limiter: the number of tasks bounds the threads, and Trio's default one may be exhausted.
        # A range may outlast the time allowed for shutdown, so its thread can be abandoned.
        limiter = trio.CapacityLimiter(math.inf)
        await trio.to_thread.run_sync(self._work, batch, view, limiter=limiter, abandon_on_cancel=True)
        self._in_threads.remove(batch)

    def _work(self, batch: ReadBatch, view: AppliedView) -> None:
        try:
            with self._store.storage_errors, self._applier.page_cache.counting_faults(), closing(view):
                batch.run(view)
        finally:
            batch.has_ended = True
