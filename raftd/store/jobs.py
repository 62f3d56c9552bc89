"""The jobs that the node submits to the writer threads, and the reports that come back."""

import queue
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from raftd.core.messages import Entry, HardState
from raftd.store.limits import MAX_JOBS_PER_BATCH
from raftd.store.tables.transaction import WriteTransaction

T = TypeVar("T")
J = TypeVar("J")


@dataclass(slots=True)
class WriteJob:
    """The writes of one turn.

    `entries` replace the log from their first index on; `committed` entries are applied in order. `read` is
    called on the apply thread, which it blocks, and sees the effects of all earlier jobs. `flush_now`
    requests a flush; `deferred` means that no client is waiting for the results; `token` is opaque to the
    store.
    """

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    committed: Sequence[Entry] = ()
    read: Callable[[WriteTransaction], None] | None = None
    flush_now: bool = False
    deferred: bool = False
    token: Any = None

    @property
    def is_for_log(self) -> bool:
        return self.hard_state is not None or bool(self.entries)

    @property
    def is_for_tables(self) -> bool:
        return self.flush_now or bool(self.committed) or self.read is not None


@dataclass(slots=True)
class Logged:
    """The term, vote and entries of this job and of all earlier ones are on disk."""

    job: WriteJob


@dataclass(slots=True)
class AppliedEntries(Generic[T]):
    """Entries that a job has applied, with their results."""

    results: tuple[tuple[Entry, T], ...]


@dataclass(frozen=True, slots=True)
class Flushed:
    """The tables are on disk, and visible to read transactions, up to this index."""

    applied_index: int


Report = Logged | AppliedEntries[T] | Flushed | Exception


def take(jobs: "queue.SimpleQueue[J | None]", taken: list[J], until: float | None) -> bool:
    """Move a batch of queued jobs to `taken`, waiting for the first one no longer than `until`. Return False
    if the queue has been closed."""
    try:
        job = jobs.get(timeout=None if until is None else max(0.0, until - time.monotonic()))
        while job is not None:
            taken.append(job)
            if len(taken) == MAX_JOBS_PER_BATCH:
                return True
            job = jobs.get_nowait()
    except queue.Empty:
        return True  # the queue is drained
    return False
