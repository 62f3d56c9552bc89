"""Data directories of a cluster of one member, and a writer whose reports can be awaited."""

import queue
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb

from raftd.core.messages import Entry, EntryKind
from raftd.store import (
    AppliedEntries,
    Flushed,
    Logged,
    Member,
    Store,
    WriteJob,
    Writer,
    WriteTransaction,
    form_cluster,
)
from tests.support.waiting import BOUND_S

TABLES = ("keys", "results")
TOKEN = "token"
ROOT = Path(__file__).parents[3]
"""The working directory of child processes, where `tests` can be imported."""

Report = Logged | AppliedEntries[bytes] | Flushed | Exception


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
    """A process of `tests.store.child`."""
    return [sys.executable, "-m", "tests.store.child", str(directory), *arguments]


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
    """A writer whose calls of `done` arrive in a queue, one list per call."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], bytes] = put_payload,
        **options: Any,
    ) -> None:
        self.reports: queue.SimpleQueue[list[Report]] = queue.SimpleQueue()
        options = {"flush_delay_ms": 3_600_000} | options
        self.writer = Writer(store, apply, self.reports.put, **options)

    def submit(self, **job: object) -> WriteJob:
        made = WriteJob(**job)
        self.writer.submit(made)
        return made

    def next_reports(self) -> list[Report]:
        """The arguments of the next call of `done`."""
        return self.reports.get(timeout=BOUND_S)

    def next_completion(self) -> AppliedEntries[bytes]:
        """The same, where it is one of what was applied."""
        (report,) = self.next_reports()
        assert isinstance(report, AppliedEntries), report
        return report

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
        under_test.writer.close()


def raw(directory: Path, file: str) -> lmdb.Environment:
    """One of its databases, opened with LMDB itself."""
    return lmdb.open(str(directory / file), subdir=False, max_dbs=8, lib_version=0)


def write(store: Store, *entries: Entry, applied: bool = True) -> None:
    """Log these entries durably and apply them."""
    with writing(store) as writer:
        writer.submit(entries=entries, committed=entries if applied else ())
