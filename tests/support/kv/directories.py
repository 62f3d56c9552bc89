"""Data directories of a cluster of one member, and a writer whose reports can be awaited."""

import queue
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

from raftd.core.messages import Entry, EntryKind
from raftd.store import (
    AppliedState,
    Flushed,
    Logged,
    Member,
    Store,
    WriteJob,
    Writer,
    WriteTransaction,
    form_cluster,
)
from raftd.store.limits import BufferLimits
from tests.support.waiting import BOUND_S

TABLES = ("keys", "results")
TOKEN = "token"
ROOT = Path(__file__).parents[3]
"""The working directory of child processes, where `tests` can be imported."""

TINY_BUFFER = BufferLimits(
    table_rows_min=2, table_divisor=1, scattered_distance=0, merged_pages=0.2, speedup_max=2
)
"""With these limits, a table of one page uses the change buffer, and a sweep takes several flushes."""

Report = Logged | Flushed | Exception


def open_store(directory: Path) -> Store:
    """Its fence mark goes nowhere but into the directory or its own neighbour."""
    runtime = directory.parent / f"{directory.name}-runtime"
    runtime.mkdir(exist_ok=True)
    return Store.open(directory, tables=TABLES, map_size=1 << 30, runtime=runtime)


def open_member(directory: Path) -> Store:
    """An open store that is the only member of its cluster."""
    store = open_store(directory)
    try:
        store.claim("n1", TOKEN)
        if store.identity.cluster_id is None:
            member = Member(store.identity.member_id, "n1", ("http://127.0.0.1:1",), ("http://127.0.0.1:2",))
            store.bootstrap(form_cluster(TOKEN, [member]))
    except BaseException:
        store.close()
        raise
    return store


def child_command(directory: Path, *arguments: str) -> list[str]:
    """A process of `tests.unit.store.child`."""
    return [sys.executable, "-m", "tests.unit.store.child", str(directory), *arguments]


def entry(index: int, payload: bytes = b"", term: int = 1) -> Entry:
    return Entry(index, term, EntryKind.COMMANDS, payload)


def put_payload(transaction: WriteTransaction, applied: Entry) -> bytes:
    """A state machine: the payload is `key=value` and is put into `keys`; the result is the payload."""
    if applied.payload:
        key, _, value = applied.payload.partition(b"=")
        transaction.put("keys", key, value)
    return applied.payload


def commit(store: Store, transaction: WriteTransaction) -> None:
    """The rows that a job changed, without the log's."""
    changes = transaction.freeze()
    store.write(changes)
    store.flush(store.state.applied_index)
    transaction.mark_flushed([changes])


class WriterUnderTest:
    """A writer and an applied state, driven as a node would. The calls of `done` arrive in a queue, one list
    per call. Time stands still, unless a test moves `now`."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], bytes] = put_payload,
        priority=None,
    ) -> None:
        self.reports: queue.SimpleQueue[list[Report]] = queue.SimpleQueue()
        self.state = AppliedState(store)
        self.writer = Writer(store, self.reports.put, priority)
        self.now = 0.0
        self._apply = apply
        self._is_flush_requested = self._has_failed = False

    def submit(self, hard_state=None, entries=(), committed=(), flush_now=False) -> WriteJob:
        """Queue a log write, apply entries at once, and begin a flush if one is due."""
        job = WriteJob(hard_state, entries)
        if hard_state is not None or entries:
            self.writer.submit(job)
        self._has_failed = True
        for each in committed:
            self._apply(self.state.tables, each)
            self.state.note_applied(each)
        self._has_failed = False
        self._is_flush_requested |= flush_now
        self._flush_if_due()
        return job

    def _flush_if_due(self) -> None:
        is_busy = self.state.flush is not None
        if flush := self.state.begin_flush_if_due(self.now, is_requested=self._is_flush_requested):
            self.writer.flush(flush)
        self._is_flush_requested &= is_busy

    def close(self) -> None:
        if (last := self.state.close()) and not self._has_failed:
            self.writer.flush(last)
        self.writer.close()
        self.state = None

    def next_reports(self) -> list[Report]:
        """The arguments of the next call of `done`."""
        reports = self.reports.get(timeout=BOUND_S)
        if isinstance(reports[0], Flushed) and self.state is not None:
            self.state.end_flush()
            self._flush_if_due()
        return reports

    def next_visible(self) -> int:
        """The same, where it is the index up to which readers see the state."""
        (report,) = self.next_reports()
        assert isinstance(report, Flushed), report
        return report.applied_index

    def next_logged(self) -> list[WriteJob]:
        """The same, where it is of jobs whose part of the log is on disk."""
        jobs = []
        for report in self.next_reports():
            assert isinstance(report, Logged), report
            jobs.append(report.job)
        return jobs


@contextmanager
def writing(store: Store, **options: object) -> Iterator[WriterUnderTest]:
    under_test = WriterUnderTest(store, **options)
    try:
        yield under_test
    finally:
        under_test.close()


def raw(directory: Path, file: str) -> lmdb.Environment:
    """One of its databases, opened with LMDB itself."""
    return lmdb.open(str(directory / file), subdir=False, max_dbs=8, lib_version=0)


def write(store: Store, *entries: Entry, applied: bool = True) -> None:
    """Log these entries durably and apply them."""
    with writing(store) as writer:
        writer.submit(entries=entries, committed=entries if applied else ())
