"""Group commit, the order of reports, and what becomes visible when."""

import queue
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import pytest

from raftd.core.messages import Entry, HardState
from raftd.shared.tasks.priority import LoopPriority
from raftd.store import AppliedEntries, Fenced, Flushed, Logged, Store, WriteTransaction, applier
from raftd.store.tables import memtable, transaction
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


def applied(*entries: Entry) -> AppliedEntries[bytes]:
    return AppliedEntries(tuple((done, done.payload) for done in entries))


def test_applied_results_are_reported_before_the_flush(tmp_path: Path) -> None:
    """A lone put waits for one sync: the result is out while readers still see the state before it."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), entry(3, b"b=2"), applied=False)
        with writing(store) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")])
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            with store.read() as reader:
                assert reader.get("keys", b"a") is None
            under_test.submit(flush_now=True)
            assert under_test.next_visible() == 2
            with store.read() as reader:
                assert reader.get("keys", b"a") == b"1"
                assert reader.applied_index == 2


def test_a_read_sees_what_is_applied_before_it_is_flushed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It leaves nothing in memory."""
    monkeypatch.setattr(memtable, "MAX_CACHED_RECORDS", 10)
    keys = [b"%03d" % number for number in range(50)]
    entries = [entry(2 + number, key + b"=1") for number, key in enumerate(keys)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, entry(52, b"new=2"), applied=False)
        seen: queue.SimpleQueue[object] = queue.SimpleQueue()
        with writing(store) as under_test:
            under_test.submit(committed=entries, flush_now=True)
            under_test.next_completion()
            under_test.next_visible()

            def read(transaction: WriteTransaction) -> None:
                seen.put([transaction.get("keys", key) for key in (*keys, b"new")])

            under_test.submit(committed=[entry(52, b"new=2")], read=read)
            assert seen.get(timeout=BOUND_S) == [b"1"] * len(keys) + [b"2"]
            under_test.submit(read=lambda it: seen.put(it.memtables["keys"].known.copy()))
            assert seen.get(timeout=BOUND_S) == {b"new": b"2"}


def test_entries_are_applied_while_the_log_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A majority has them; this node's own disk need not."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            under_test.submit(entries=[entry(3)])
            gate.entered.wait()
            under_test.submit(committed=[entry(2, b"a=1")])
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            gate.open.set()


def test_tables_are_never_flushed_before_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hazard 30: after a crash they would hold what the log does not, and another leader may replace."""
    with open_member(tmp_path / "data") as store:
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            job = under_test.submit(entries=[entry(2, b"a=1")], committed=[entry(2, b"a=1")], flush_now=True)
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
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
            under_test.next_completion()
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
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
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


def test_the_tables_are_flushed_without_a_request(tmp_path: Path) -> None:
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        with writing(store, flush_delay_ms=0) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")])
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            assert under_test.next_visible() == 2


def test_unflushed_data_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.store.store.MAX_UNFLUSHED_BYTES", 6)
    entries = [entry(2, b"a=1"), entry(3, b"b=2")]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store) as under_test:
            for each in entries:
                under_test.submit(committed=[each])
                assert under_test.next_completion() == applied(each)
            assert under_test.next_visible() == 3


def test_entries_that_nobody_waits_for_are_batched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower without readers applies the next entries together; who waits for one of them hurries it."""
    monkeypatch.setattr(applier, "APPLY_PAUSE_MS", 3_600_000)
    with open_member(tmp_path / "data") as store:
        entries = [entry(index, b"a=%d" % index) for index in range(2, 7)]
        write(store, *entries, applied=False)
        with writing(store) as under_test:
            for later in entries[:4]:
                under_test.submit(committed=[later], deferred=True)
            assert under_test.reports.empty()
            under_test.submit(committed=entries[4:])
            completions = [it for it in under_test.next_reports() if isinstance(it, AppliedEntries)]
            assert completions == [*map(applied, entries)]


def test_a_pause_ends_by_itself(tmp_path: Path) -> None:
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), entry(3, b"a=2"), applied=False)
        with writing(store) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")], deferred=True)
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            under_test.submit(committed=[entry(3, b"a=2")], deferred=True)
            assert under_test.next_completion() == applied(entry(3, b"a=2"))


def test_each_database_has_one_writer_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hazard 68: an LMDB write transaction that changes threads corrupts its mutex."""
    seen: set[str] = set()
    with open_member(tmp_path / "data") as store:
        for name in ("write_log", "flush"):
            method = getattr(store, name)

            def look(*arguments: object, name: str = name, method: Callable[..., None] = method) -> None:
                seen.add(f"{threading.current_thread().name}: {name}")
                method(*arguments)

            monkeypatch.setattr(store, name, look)
        with writing(store) as under_test:
            for index in range(2, 6):
                job = {"entries": [entry(index)], "committed": [entry(index)], "flush_now": True}
                thread = threading.Thread(target=under_test.submit, kwargs=job)
                thread.start()
                thread.join()
                for _ in range(3):
                    under_test.next_reports()
    assert seen == {"store-log: write_log", "store-flush: flush"}


class HeldCommit:
    """The tables' thread blocks in its flushes until `resume`."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered, self.resume = threading.Event(), threading.Event()
        self._commit = store.flush
        monkeypatch.setattr(store, "flush", self._held_back)

    def _held_back(self, applied_index: int) -> None:
        self.entered.set()
        assert self.resume.wait(BOUND_S)
        self._commit(applied_index)

    def begin(self, under_test: WriterUnderTest, first: Entry) -> None:
        """Return when the flush of this entry blocks."""
        under_test.submit(committed=[first], flush_now=True)
        assert under_test.next_completion() == applied(first)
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
                assert under_test.next_completion() == applied(later)
            held.resume.set()
            assert under_test.next_visible() == 2
            assert under_test.next_visible() == 4
            with store.read() as reader:
                assert dict(reader.scan("keys", b"")) == {b"a": b"2", b"b": b"3"}


def test_a_read_does_not_wait_for_what_the_log_writes_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only for the entries that it is to see."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        gate = Gate(store, monkeypatch)
        with writing(store) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")])
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            under_test.submit(entries=[entry(3)])
            gate.entered.wait()
            under_test.submit(flush_now=True)
            assert under_test.next_visible() == 2
            gate.open.set()


def test_flushed_data_takes_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Though nothing more comes: an idle node gives back what a busy one has used."""
    monkeypatch.setattr(applier, "EARLY_WRITE_ROWS", 2)
    freed = threading.Semaphore(0)

    class Value(bytes):
        def __del__(self) -> None:
            freed.release()

    def insert(transaction: WriteTransaction, applied: Entry) -> bytes:
        transaction.insert("results", b"%d" % applied.index, Value(1000))
        return b""

    entries = [entry(index) for index in range(2, 7)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store, apply=insert) as under_test:
            under_test.submit(committed=entries, flush_now=True)
            under_test.next_completion()
            assert under_test.next_visible() == 6
            assert all(freed.acquire(timeout=BOUND_S) for _ in entries)


def test_too_much_unflushed_data_waits_for_the_running_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory is bounded though the disk be slow (hazard 88)."""
    monkeypatch.setattr("raftd.store.store.MAX_UNFLUSHED_BYTES", 6)
    entries = [entry(index, b"a=%d" % index) for index in range(2, 6)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        held = HeldCommit(store, monkeypatch)
        with writing(store) as under_test:
            held.begin(under_test, entries[0])
            for later in entries[1:3]:
                under_test.submit(committed=[later])
                assert under_test.next_completion() == applied(later)
            under_test.submit(committed=entries[3:])
            assert under_test.reports.empty()
            held.resume.set()
            assert under_test.next_visible() == 2
            reports = [*under_test.next_reports(), *under_test.next_reports()]
            assert Flushed(4) in reports
            assert applied(entries[3]) in reports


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


def test_an_error_of_apply_ends_the_writer_without_a_fence(tmp_path: Path) -> None:
    """An entry that must not be applied stops the node; its disk is not to blame."""

    def refuse(transaction: WriteTransaction, applied: Entry) -> bytes:
        transaction.put("keys", b"half", b"done")
        raise LookupError("newer than this program")

    with open_member(tmp_path / "data") as store, writing(store, apply=refuse) as under_test:
        under_test.submit(entries=[entry(2)])
        assert len(under_test.next_logged()) == 1
        under_test.submit(committed=[entry(2)])
        (error,) = under_test.next_reports()
        assert isinstance(error, LookupError)
    with open_member(tmp_path / "data") as store:
        with store.read() as reader:
            assert reader.get("keys", b"half") is None
        assert store.recover().entries == [entry(2)]


def test_what_is_left_to_do_later_is_done_without_further_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also what an earlier run has left, and never so much at a time that a read would wait for long."""
    monkeypatch.setattr(applier, "BACKGROUND_FLUSH_ROWS", 3)
    monkeypatch.setattr(applier, "BACKGROUND_FLUSH_ROWS_WITHOUT_READERS", 3)
    is_done = threading.Event()

    def steps_up_to(last: int) -> Callable[[WriteTransaction], bool]:
        def background_step(transaction: WriteTransaction) -> bool:
            step = 1 + (transaction.get("results", b"step") or 0)
            transaction.put("results", b"step", step)
            transaction.insert("results", b"%02d" % step, b"")
            assert transaction.changes <= 6
            if step == last:
                is_done.set()
            return step < last

        return background_step

    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        for last in (10, 30):
            is_done.clear()
            with writing(store, background_step=steps_up_to(last)) as under_test:
                if last == 10:
                    under_test.submit(committed=[entry(2, b"a=1")])
                assert is_done.wait(BOUND_S)
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert reader.get("results", b"step") == reader.count("results") - 1 == 30
        assert reader.get("keys", b"a") == b"1"


@pytest.mark.parametrize("is_applied", [True, False])
def test_an_entry_that_changes_very_much_does_so_whole_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    """Its changes go to LMDB in parts."""
    monkeypatch.setattr(transaction, "ROWS_PER_PART", 2)
    rows = {b"%d" % number: b"" for number in range(7)}

    def insert(transaction: WriteTransaction, applied: Entry) -> bytes:
        for key in rows:
            transaction.insert_all("keys", {key: b""})
        if not is_applied:
            raise LookupError("newer than this program")
        return applied.payload

    with open_member(tmp_path / "data") as store:
        write(store, entry(2), applied=False)
        parts = []
        write_part = store.write
        monkeypatch.setattr(store, "write", lambda part, pause: (parts.append(part), write_part(part, pause)))
        with writing(store, apply=insert) as under_test:
            under_test.submit(committed=[entry(2)], flush_now=True)
            if is_applied:
                assert under_test.next_completion() == applied(entry(2))
                assert under_test.next_visible() == 2
                assert len(parts) == 4
            else:
                assert isinstance(under_test.next_reports()[0], LookupError)
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert dict(reader.scan("keys", b"")) == (rows if is_applied else {})


@pytest.mark.parametrize(
    ("job", "why"),
    [
        ({"entries": [entry(1)]}, "what is applied is never replaced (hazard 26)"),
        ({"entries": [entry(3)]}, "the log has no gaps (hazard 29)"),
        ({"entries": [entry(2), entry(4)]}, "the log has no gaps (hazard 29)"),
        ({"committed": [entry(3)]}, "entries are applied in order"),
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
def test_only_work_that_nobody_waits_for_yields_to_the_event_loop(tmp_path, is_awaited):
    priority = RecordingPriority()
    with open_member(tmp_path / "data") as store:
        write(store, entry(2, b"a=1"), applied=False)
        with writing(store, flush_delay_ms=0, priority=priority) as under_test:
            under_test.submit(committed=[entry(2, b"a=1")], deferred=not is_awaited, flush_now=is_awaited)
            assert under_test.next_completion() == applied(entry(2, b"a=1"))
            assert under_test.next_visible() == 2
    assert priority.threads == (set() if is_awaited else {"store-apply", "store-flush"})


@pytest.mark.parametrize(("limit", "size"), [("LIGHT_FLUSH_BYTES", 3), ("LIGHT_FLUSH_ROWS", 1)])
@pytest.mark.parametrize(
    ("count", "after_s", "is_light"),
    [(2, 0, True), (1, 0, False), (4, 0, False), (2, 3600, False)],
    ids=["light", "too little", "too much", "too fast"],
)
def test_a_light_load_is_flushed_early(tmp_path, monkeypatch, limit, size, count, after_s, is_light):
    monkeypatch.setattr(applier, limit, 2 * size)
    monkeypatch.setattr(applier, "LIGHT_FLUSH_AFTER_S", after_s)
    entries = [entry(index, b"%d=1" % index) for index in range(2, 2 + count)]
    with open_member(tmp_path / "data") as store:
        write(store, *entries, applied=False)
        with writing(store) as under_test:
            under_test.submit(committed=entries)
            assert under_test.next_completion() == applied(*entries)
            unfrozen_rows = queue.SimpleQueue()
            under_test.submit(read=lambda applied: unfrozen_rows.put(applied.changes))
            assert unfrozen_rows.get(timeout=BOUND_S) == (0 if is_light else count)
