"""Jobs of the node for the threads that write, and their reports."""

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
    """The writes of one turn. `entries` replace the log from their first index on; `committed` are applied,
    in order. `read` is called on the thread that does this, and sees the effects of all that was submitted
    before; others wait for it. `flush_now` asks that readers see them soon; `deferred` says that nobody
    waits for their results; `token` is the node's own."""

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
    """Term, vote and entries of this job, and of all before it, are on disk."""

    job: WriteJob


@dataclass(slots=True)
class AppliedEntries(Generic[T]):
    """Entries that a job has applied, with their results."""

    results: tuple[tuple[Entry, T], ...]


@dataclass(frozen=True, slots=True)
class Flushed:
    """Readers see the state up to this index."""

    applied_index: int


Report = Logged | AppliedEntries[T] | Flushed | Exception


def take(jobs: "queue.SimpleQueue[J | None]", taken: list[J], until: float | None) -> bool:
    """Append all queued jobs to `taken`, up to a bound; wait for the first one, but not beyond `until`.
    Return False if nothing more will come."""
    try:
        job = jobs.get(timeout=None if until is None else max(0.0, until - time.monotonic()))
        while job is not None:
            taken.append(job)
            if len(taken) == MAX_JOBS_PER_BATCH:
                return True
            job = jobs.get_nowait()
    except queue.Empty:
        return True  # taken all there is
    return False
