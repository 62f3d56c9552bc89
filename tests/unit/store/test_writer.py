"""Group commit, the order of reports, and what becomes visible when."""

import threading
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from raftd.core.messages import Entry, HardState
from raftd.shared.tasks.priority import LoopPriority
from raftd.store import Fenced, Flushed, Logged, Store, applied_state
from raftd.store.limits import FLUSH_DELAY_MS
from raftd.store.tables import write_transaction
from tests.support.kv.directories import WriterUnderTest, entry, open_member, write, writing
from tests.support.waiting import BOUND_S


class Gate:
    """Holds the log's thread back in each commit until it is opened."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered = threading.Event()
        self.open = threading.Event()
        self.commits = 0
        self._write_log = store.write_log
        monkeypatch.setattr(store, "write_log", self._held_back)

    def _held_back(self, writes: Iterable[tuple[HardState | None, Sequence[Entry]]]) -> None:
        self.commits += 1
        self.entered.set()
        assert self.open.wait(BOUND_S)
        self._write_log(writes)


def test_an_entry_is_applied_before_it_is_flushed(tmp_path: Path) -> None:
    """A lone put waits for one sync, that of the log."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), entry(3, b"b=2"), applied=False)
        with writing(store) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")])
            assert under_test.state.tables.get("keys", b"a") == b"1"
            with store.read() as reader:
                assert reader.get("keys", b"a") is None
            under_test.submit(flush_now=True)
            assert under_test.next_visible() == 2
            with store.read() as reader:
                assert reader.get("keys", b"a") == b"1"
                assert reader.applied_index == 2


def test_tables_are_never_flushed_before_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hazard 30: after a crash they would hold what the log does not, and another leader may replace."""
    with open_member(tmp_path / "data") as store:
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            job = under_test.submit(entries=[entry(2, b"a=1")], committed=[entry(2, b"a=1")], flush_now=True)
            gate.entered.wait()
            with store.read() as reader:
                assert reader.applied_index == 1
            assert under_test.reports.empty()
            gate.open.set()
            reports = [*under_test.next_reports(), *under_test.next_reports()]
            assert Logged(job) in reports
            assert Flushed(2) in reports


def test_tables_are_never_flushed_before_the_log_has_these_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazards 26, 30: at their indexes it may have others, which a new leader has just replaced."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=old"), entry(3, b"b=old"), applied=False)
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            new = [entry(2, b"a=new", term=2)]
            under_test.submit(entries=new, committed=new, flush_now=True)
            gate.entered.wait()
            with store.read() as reader:
                assert reader.applied_index == 1
            gate.open.set()
        assert store.recover().applied_index == 2
        assert store.load_entries(2, 1 << 20) == (1, new)


def test_a_log_that_fails_keeps_the_tables_from_being_flushed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 61."""

    def fail(writes: object) -> None:
        gate.wait()
        raise Fenced("fenced")

    gate = threading.Event()
    with open_member(tmp_path / "data") as store:
        monkeypatch.setattr(store, "write_log", fail)
        with writing(store) as under_test:
            under_test.submit(entries=[entry(2, b"a=1")], committed=[entry(2, b"a=1")], flush_now=True)
            gate.set()
            (error,) = under_test.next_reports()
            assert isinstance(error, Fenced)
        assert under_test.reports.empty()
        with store.read() as reader:
            assert reader.applied_index == 1


def test_group_commit_takes_all_that_arrived_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three jobs that arrive while the first is being synced share one commit."""
    with open_member(tmp_path / "data") as store:
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            first = under_test.submit(entries=[entry(2)])
            gate.entered.wait()
            others = [under_test.submit(entries=[entry(index)]) for index in (3, 4, 5)]
            gate.open.set()
            assert under_test.next_logged() == [first]
            assert under_test.next_logged() == others
        assert gate.commits == 2


def test_unflushed_data_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.store.store.MAX_UNFLUSHED_BYTES", 6)
    entries = [entry(2, b"a=1"), entry(3, b"b=2")]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store) as under_test:
            for each in entries:
                under_test.submit(committed=[each])
            assert under_test.next_visible() == 3


class HeldCommit:
    """The tables' thread blocks in its flushes until `resume`."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered, self.resume = threading.Event(), threading.Event()
        self._commit = store.flush
        monkeypatch.setattr(store, "flush", self._held_back)

    def _held_back(self, *arguments) -> None:
        self.entered.set()
        assert self.resume.wait(BOUND_S)
        self._commit(*arguments)

    def begin(self, under_test: WriterUnderTest, first: Entry) -> None:
        """Return when the flush of this entry blocks."""
        under_test.submit(committed=[first], flush_now=True)
        assert self.entered.wait(BOUND_S)


def test_entries_are_applied_while_the_tables_are_flushed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A commit of the tables can take a good part of a second, and no put may wait for it."""
    entries = [entry(2, b"a=1"), entry(3, b"a=2"), entry(4, b"b=3")]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        held = HeldCommit(store, monkeypatch)
        with writing(store) as under_test:
            held.begin(under_test, entries[0])
            for later in entries[1:]:
                under_test.submit(committed=[later], flush_now=True)
            held.resume.set()
            assert under_test.next_visible() == 2
            assert under_test.next_visible() == 4
            with store.read() as reader:
                assert dict(reader.scan("keys", b"")) == {b"a": b"2", b"b": b"3"}


def test_close_flushes_what_was_submitted(tmp_path: Path) -> None:
    with open_member(tmp_path / "data") as store:
        with writing(store) as under_test:
            under_test.submit(hard_state=HardState(7, 99), entries=[entry(2, b"a=1", term=7)])
            under_test.submit(committed=[entry(2, b"a=1", term=7)])
        with store.read() as reader:
            assert reader.get("keys", b"a") == b"1"
    with open_member(tmp_path / "data") as store:
        recovered = store.recover()
    assert recovered.hard_state == HardState(7, 99)
    assert (recovered.base_index, recovered.base_term, recovered.entries) == (2, 7, [])


def test_a_conflicting_suffix_is_replaced(tmp_path: Path) -> None:
    """§5.3: what the leader sends replaces what the follower has from there on."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2), entry(3, b"old"), entry(4, b"old"), applied=False)
        write(store, entry(3, b"new", term=2), applied=False)
        assert store.load_entries(2, 1 << 20) == (1, [entry(2), entry(3, b"new", term=2)])
        assert store.recover().entries == [entry(2), entry(3, b"new", term=2)]


@pytest.mark.parametrize(
    ("job", "why"),
    [
        ({"entries": [entry(1)]}, "what is applied is never replaced (hazard 26)"),
        ({"entries": [entry(3)]}, "the log has no gaps (hazard 29)"),
        ({"entries": [entry(2), entry(4)]}, "the log has no gaps (hazard 29)"),
    ],
)
def test_jobs_that_break_the_log_are_assertions(tmp_path: Path, job: dict[str, object], why: str) -> None:
    with open_member(tmp_path / "data") as store, writing(store) as under_test:
        under_test.submit(**job)
        (error,) = under_test.next_reports()
        assert isinstance(error, AssertionError), why


class RecordingPriority(LoopPriority):
    """Records the threads that were willing to wait for the event loop."""

    def __init__(self):
        super().__init__()
        self.threads = set()

    def yield_until(self, deadline):
        if deadline:
            self.threads.add(threading.current_thread().name)


@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.interpreted
def test_only_a_flush_that_nobody_waits_for_yields_to_the_event_loop(tmp_path, is_awaited):
    priority = RecordingPriority()
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        with writing(store, priority=priority) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")], flush_now=is_awaited)
            under_test.now = FLUSH_DELAY_MS / 1000
            under_test.submit()
            assert under_test.next_visible() == 2
    assert priority.threads == (set() if is_awaited else {"store-flush"})


@pytest.mark.parametrize(
    ("count", "after_s", "is_light"),
    [(2, 1, True), (1, 1, False), (4, 1, False), (2, 0, False)],
    ids=["light", "too little", "too much", "too fast"],
)
def test_a_light_load_is_flushed_early(tmp_path, monkeypatch, count, after_s, is_light):
    monkeypatch.setattr("raftd.store.files.pacing.STEP_ROWS", 2)
    entries = [entry(index, b"%d=1" % index) for index in range(2, 2 + count)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store) as under_test:
            under_test.submit(committed=entries)
            under_test.now = after_s
            under_test.submit()
            assert (under_test.state.flush is not None) == is_light


@pytest.mark.parametrize("burden", ["views", "tombstones"])
def test_rows_that_slow_down_reads_are_flushed_early(tmp_path, monkeypatch, burden):
    monkeypatch.setattr(applied_state, "MAX_IMMUTABLE_MEMTABLES", 3)
    monkeypatch.setattr(applied_state, "MAX_TOMBSTONES_SKIPPED", 1 + 2 + 3)
    keys = [b"a", b"b", b"c"]

    def delete(tables, applied):
        tables.delete("keys", applied.payload)

    with open_member(tmp_path / "data") as store:
        write(store, *[entry(index, key + b"=1") for index, key in enumerate(keys, 2)])
        with writing(store, apply=delete) as under_test:
            for index, key in enumerate(keys, 5):
                under_test.submit(entries=[entry(index, key)], committed=[entry(index, key)])
                assert under_test.state.flush is None
                if burden == "views":
                    under_test.state.tables.view().close()
                else:
                    list(under_test.state.tables.scan("keys", b""))
            under_test.submit()
            assert under_test.state.flush is not None


def test_full_memtables_stall_applying_until_the_running_flush_ends(tmp_path, monkeypatch):
    """Memory is bounded though the disk be slow (hazard 88)."""
    monkeypatch.setattr("raftd.store.store.MAX_UNFLUSHED_BYTES", 6)
    entries = [entry(index, b"a=%d" % index) for index in range(2, 5)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        held = HeldCommit(store, monkeypatch)
        with writing(store) as under_test:
            held.begin(under_test, entries[0])
            for later in entries[1:]:
                assert not under_test.state.is_stalled
                under_test.submit(committed=[later])
            assert under_test.state.is_stalled
            held.resume.set()
            assert under_test.next_visible() == 2
            assert not under_test.state.is_stalled
            assert under_test.next_visible() == 4


def test_flushed_data_takes_no_memory(tmp_path):
    freed = threading.Semaphore(0)

    class Value(bytes):
        def __del__(self):
            freed.release()

    def insert(tables, applied):
        tables.insert("results", b"%d" % applied.index, Value(1000))

    entries = [entry(index) for index in range(2, 7)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store, apply=insert) as under_test:
            under_test.submit(committed=entries, flush_now=True)
            assert under_test.next_visible() == 6
            assert all(freed.acquire(timeout=BOUND_S) for _ in entries)


def test_the_changes_of_a_very_large_entry_are_flushed_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(write_transaction, "ROWS_PER_PART", 2)
    rows = {b"%d" % number: b"" for number in range(7)}

    def insert(tables, applied):
        for key in rows:
            tables.insert_all("keys", {key: b""})

    with open_member(tmp_path / "data") as store:
        write(store, entry(2), applied=False)
        with writing(store, apply=insert) as under_test:
            under_test.submit(committed=[entry(2)], flush_now=True)
            assert len(under_test.state.flush.changes) == 4
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert dict(reader.scan("keys", b"")) == rows


def test_entries_are_applied_in_order(tmp_path):
    with open_member(tmp_path / "data") as store, writing(store) as under_test, pytest.raises(AssertionError):
        under_test.submit(committed=[entry(3)])


def test_each_database_has_one_writer_thread(tmp_path, monkeypatch):
    """Hazard 68: an LMDB write transaction that changes threads corrupts its mutex."""
    seen = set()
    with open_member(tmp_path / "data") as store:
        for name in ("write_log", "flush"):
            method = getattr(store, name)

            def look(*arguments, name=name, method=method):
                seen.add(f"{threading.current_thread().name}: {name}")
                method(*arguments)

            monkeypatch.setattr(store, name, look)
        with writing(store) as under_test:
            for index in range(2, 6):
                job = {"entries": [entry(index)], "committed": [entry(index)], "flush_now": True}
                thread = threading.Thread(target=under_test.submit, kwargs=job)
                thread.start()
                thread.join()
                for _ in range(2):
                    under_test.next_reports()
    assert seen == {"store-log: write_log", "store-flush: flush"}
