"""The ordered-map transaction: the same tests on LMDB and on the dict-backed one."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftd.kv.schema.tables import Reader, Transaction
from raftd.store import OverBudget, Store, WriteTransaction, verify
from raftd.store.limits import MAX_CACHED_RECORD_BYTES
from raftd.store.tables import immutable_memtable, memtable, unflushed_index, write_transaction
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.row_encoding import crc_of
from tests.support.kv.directories import TABLES, commit, open_store
from tests.support.kv.memory_transaction import MemoryTransaction


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with open_store(tmp_path_factory.mktemp("store") / "data") as opened:
        yield opened


@pytest.fixture(params=["lmdb", "memory"])
def transaction(request: pytest.FixtureRequest, store: Store) -> Iterator[Transaction]:
    if request.param == "memory":
        yield MemoryTransaction(TABLES)
        return
    writing = store.begin_write()
    yield writing
    writing.close()


@contextmanager
def changing(store: Store) -> Iterator[WriteTransaction]:
    """Changes that are not committed are forgotten at the end."""
    writing = store.begin_write()
    try:
        yield writing
    finally:
        writing.close()


def scanned(
    reader: Reader, start: bytes = b"", end: bytes | None = None, reverse: bool = False
) -> list[bytes]:
    return [key for key, _ in reader.scan("keys", start, end, reverse)]


def test_a_transaction_sees_its_own_writes(transaction: Transaction) -> None:
    assert transaction.get("keys", b"a") is None
    transaction.put("keys", b"a", b"1")
    transaction.put("keys", b"a", b"2")
    assert transaction.get("keys", b"a") == b"2"
    assert transaction.get("results", b"a") is None
    assert transaction.delete("keys", b"a") is True
    assert transaction.delete("keys", b"a") is False
    assert transaction.get("keys", b"a") is None


def test_an_empty_value_is_a_value(transaction: Transaction) -> None:
    transaction.put("keys", b"a", b"")
    assert transaction.get("keys", b"a") == b""
    assert list(transaction.scan("keys", b"", None)) == [(b"a", b"")]
    assert transaction.delete("keys", b"a") is True


def test_values_may_be_large(transaction: Transaction) -> None:
    """etcd takes values of up to 1.5 MiB."""
    large = bytes(range(256)) * 8192
    transaction.put("keys", b"a", large)
    transaction.put("keys", b"a", large[1:])
    assert transaction.get("keys", b"a") == large[1:]


def test_scan_takes_the_start_and_leaves_the_end(transaction: Transaction) -> None:
    for key in (b"a", b"ab", b"b", b"b\x00", b"c", b"\xff\xff"):
        transaction.put("keys", key, b"")
    assert scanned(transaction) == [b"a", b"ab", b"b", b"b\x00", b"c", b"\xff\xff"]
    assert scanned(transaction, b"ab") == [b"ab", b"b", b"b\x00", b"c", b"\xff\xff"]
    assert scanned(transaction, b"aa", b"b\x00") == [b"ab", b"b"]
    assert scanned(transaction, b"b", b"b") == []
    assert scanned(transaction, b"c", b"a") == []
    assert scanned(transaction, b"ab", b"c", reverse=True) == [b"b\x00", b"b", b"ab"]
    assert scanned(transaction, b"", None, reverse=True) == [b"\xff\xff", b"c", b"b\x00", b"b", b"ab", b"a"]
    assert scanned(transaction, b"", b"a", reverse=True) == []
    assert scanned(transaction, b"d", b"e", reverse=True) == []
    assert scanned(transaction, b"", b"\xff\xff\xff", reverse=True)[0] == b"\xff\xff"


def test_a_scan_may_be_left_early_and_another_table_written(transaction: Transaction) -> None:
    for key in (b"a", b"b", b"c"):
        transaction.put("keys", key, key)
    seen = []
    for key, value in transaction.scan("keys", b"", None):
        transaction.put("results", key, value)
        seen.append(key)
        if key == b"b":
            break
    assert seen == [b"a", b"b"]
    assert [key for key, _ in transaction.scan("results", b"", None)] == [b"a", b"b"]
    transaction.put("keys", b"d", b"d")
    assert scanned(transaction, b"c") == [b"c", b"d"]


def test_a_scan_of_an_empty_table_ends_at_once(transaction: Transaction) -> None:
    assert scanned(transaction) == []
    assert scanned(transaction, b"a", b"b") == []
    assert scanned(transaction, b"", None, reverse=True) == []
    assert scanned(transaction, b"", b"b", reverse=True) == []


def test_keys_out_of_bounds_are_a_programming_error(transaction: Transaction) -> None:
    """The state machine splits longer keys; a disk error it is not."""
    with pytest.raises(AssertionError):
        transaction.put("keys", b"x" * 512, b"")
    with pytest.raises(AssertionError):
        transaction.put("keys", b"", b"")
    with pytest.raises(AssertionError):
        transaction.get("keys", b"")
    with pytest.raises(AssertionError):
        transaction.delete("keys", b"")


def test_the_longest_key_is_taken(transaction: Transaction) -> None:
    transaction.put("keys", b"x" * 511, b"1")
    assert transaction.get("keys", b"x" * 511) == b"1"


def test_an_insert_is_a_put_that_looks_for_nothing(transaction: Transaction) -> None:
    transaction.insert("keys", b"a", b"1")
    assert transaction.get("keys", b"a") == b"1"
    with pytest.raises(AssertionError):
        transaction.insert("keys", b"a", b"2")
    assert transaction.delete("keys", b"a")
    transaction.insert("keys", b"a", b"3")
    assert list(transaction.scan("keys", b"", None)) == [(b"a", b"3")]


def test_an_insert_of_a_row_that_lmdb_has_fails(tmp_path: Path) -> None:
    """At the latest when it is handed over: then nothing is committed."""
    with open_store(tmp_path / "data") as store:
        with changing(store) as writing:
            writing.put("keys", b"a", b"1")
            commit(store, writing)
        with changing(store) as writing:
            writing.insert("keys", b"a", b"2")
            with pytest.raises(AssertionError, match="1 of 1 new rows already exist"):
                commit(store, writing)
        with store.read() as reader:
            assert dict(reader.scan("keys", b"")) == {b"a": b"1"}


def test_a_row_that_is_inserted_and_deleted_never_reaches_lmdb(store: Store) -> None:
    with changing(store) as writing:
        writing.insert("keys", b"a", b"1")
        assert scanned(writing) == [b"a"]
        writing.put("keys", b"a", b"2")
        writing.delete("keys", b"a")
        assert scanned(writing) == []
        assert writing.get("keys", b"a") is None
        assert writing.freeze() == {}


@pytest.mark.parametrize("change", ["put", "delete"])
def test_a_key_that_was_looked_up_and_missing_may_be_inserted_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """Rows that are cached in different places are evicted at different times."""
    monkeypatch.setattr(memtable, "MAX_CACHED_RECORDS", 0)
    with open_store(tmp_path / "data") as store, changing(store) as writing:
        assert writing.get("keys", b"a") is None
        writing.put("keys", b"b", b"")
        commit(store, writing)
        assert not writing.memtables["keys"].known
        writing.insert("keys", b"a", b"1")
        changes = writing.freeze()
        if change == "put":
            writing.put("keys", b"a", b"2")
        else:
            assert writing.delete("keys", b"a")
        store.write(changes)
        store.flush(store.state.applied_index)
        writing.mark_flushed([changes])
        commit(store, writing)
        with store.read() as reader:
            assert reader.get("keys", b"a") == (b"2" if change == "put" else None)
        assert verify(store).problems == ()


def test_the_cache_follows_each_flush(tmp_path: Path) -> None:
    with open_store(tmp_path / "data") as store:
        with changing(store) as writing:
            for value in (b"1", b"2"):
                writing.put("keys", b"a", value)
                commit(store, writing)
                assert writing.get("keys", b"a") == value
            assert writing.delete("keys", b"a")
            commit(store, writing)
            assert writing.get("keys", b"a") is None
            writing.insert("keys", b"a", b"3")
            commit(store, writing)
        with store.read() as reader:
            assert list(reader.scan("keys", b"")) == [(b"a", b"3")]
        assert verify(store).problems == ()


def test_only_a_few_small_rows_are_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memtable, "MAX_CACHED_RECORDS", 2)
    monkeypatch.setattr(immutable_memtable, "CACHED_BATCH_ROWS_MAX", 1)
    with open_store(tmp_path / "data") as store, changing(store) as writing:
        known = writing.memtables["keys"].known
        for key in (b"a", b"b", b"c"):
            writing.put("keys", key, key)
        assert known.keys() == {b"a", b"b", b"c"}
        commit(store, writing)
        assert not writing.memtables["keys"].known
        assert not store.state.checksums["keys"].crcs
        for key in (b"a", b"b", b"c", b"a"):
            assert writing.get("keys", key) == key
        writing.put("keys", b"a", bytes(1000))
        commit(store, writing)
        for _ in range(2):
            assert b"a" not in writing.memtables["keys"].known
            assert writing.get("keys", b"a") == bytes(1000)
        assert verify(store).problems == ()


KEYS = st.binary(min_size=1, max_size=3)
RANGES = ("columns", "delete_all", "delete_behind", "count")
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, st.binary(max_size=8)),
        st.tuples(st.just("delete"), KEYS, st.none()),
        st.tuples(st.just("insert"), KEYS, st.binary(max_size=8)),
        st.tuples(st.just("get"), KEYS, st.none()),
        st.tuples(st.sampled_from(("put_all", "write_all")), KEYS, st.binary(max_size=8)),
        st.tuples(st.sampled_from(RANGES), st.binary(max_size=3), st.none() | KEYS),
        st.tuples(st.just("scan"), st.binary(max_size=3), st.none() | KEYS),
        st.tuples(st.just("reverse"), st.binary(max_size=3), st.none() | KEYS),
        st.tuples(st.sampled_from(("write", "flush", "mark_flushed", "view")), st.just(b""), st.none()),
    ),
    max_size=40,
)


class Committing:
    """The threads of a writer act in any order."""

    def __init__(self, store: Store, transaction: WriteTransaction) -> None:
        self._store = store
        self._transaction = transaction
        self._parts: list[TableChanges] = []
        self._written: list[TableChanges] = []
        transaction.hand_over = self._parts.append
        self._committed: list[TableChanges] = []

    def step(self, what: str) -> None:
        match what:
            case "write":
                for changes in (*self._parts, self._transaction.freeze()):
                    self._store.write(changes)
                    self._written.append(changes)
                self._parts.clear()
            case "flush":
                self._store.flush(self._store.state.applied_index)
                self._committed += self._written
                self._written = []
            case "mark_flushed":
                self._transaction.mark_flushed(self._committed)
                self._committed = []


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    cached=st.sampled_from([0, 3, 65_536]), part=st.sampled_from([1, 4, 65_536]), steps=STEPS, undone=STEPS
)
def test_lmdb_and_memory_answer_the_same(
    store: Store, cached: int, part: int, steps: list[tuple[str, bytes, bytes | None]], undone
) -> None:
    memory = MemoryTransaction(TABLES)
    with pytest.MonkeyPatch.context() as patch, changing(store) as ours:
        patch.setattr(memtable, "MAX_CACHED_RECORDS", cached)
        patch.setattr(immutable_memtable, "CACHED_BATCH_ROWS_MAX", cached // 2)
        patch.setattr(write_transaction, "ROWS_PER_PART", part)
        patch.setattr(unflushed_index, "INDEXED_AT_ONCE", 3)
        patch.setattr(unflushed_index, "SORTED_RUN_KEYS_MIN", 4)
        patch.setattr(unflushed_index, "SORT_CHUNK_KEYS", 5)
        for module in (write_transaction, unflushed_index):
            patch.setattr(module, "ROWS_PER_BATCH", 2)
        for key in scanned(ours):
            ours.delete("keys", key)
        committing = Committing(store, ours)
        views = []
        for number, (what, key, other) in enumerate(steps):
            if number % 4 == 1:
                _attempt_and_undo(ours, undone[number // 2 :], 20 * number)
            if what == "view":
                views.append((ours.view(), list(memory.scan("keys", b"", None))))
                if len(views) % 2:
                    views[-1][0].get("keys", b"none")  # it is being read while later ones are made
                _check_view(ours.view(), views[-1][1])  # later views build on what this one has sorted
            elif what in ("write", "flush", "mark_flushed"):
                committing.step(what)
            elif what == "insert":
                if memory.get("keys", key) is None:  # ours has perhaps never been asked
                    ours.insert("keys", key, other)
                    memory.insert("keys", key, other)
            else:
                assert _answer(ours, what, key, other) == _answer(memory, what, key, other)
        for view, rows in views:
            _check_view(view, rows)
        for what in ("write", "flush", "mark_flushed"):
            committing.step(what)
    with store.read() as reader:
        assert list(reader.scan("keys", b"")) == list(memory.scan("keys", b"", None))
    _check_tallies(store)


def _attempt_and_undo(tables, steps, rows_max):
    """Take steps until the budget runs out, which must leave no trace."""

    def work():
        for what, key, other in steps:
            if what not in ("write", "flush", "mark_flushed", "view", "insert"):
                _answer(tables, what, key, other)
        raise OverBudget

    with pytest.raises(OverBudget):
        tables.attempt(rows_max, work)


def _check_view(view, rows):
    """A view has the rows of the time when it was made, whatever was written and committed since."""
    keys = [key for key, _ in rows]
    with closing(view):
        assert view.count_between("keys", b"", None) == len(rows)
        for position, key in enumerate(keys):
            assert view.count_between("keys", b"", key) == position
            assert view.count_between("keys", key, None) == len(rows) - position
        assert list(view.scan("keys", b"")) == rows
        assert list(view.scan("keys", b"", None, reverse=True)) == rows[::-1]
        columns = view.scan_columns("keys", b"", None)
        assert [row for some in columns for row in zip(*some, strict=True)] == rows
        assert view.get_all("keys", [*keys, b"none"]) == [*dict(rows).values(), None]
        assert [view.get("keys", key) for key in keys] == list(dict(rows).values())


def _answer(transaction: Transaction, what: str, key: bytes, other: bytes | None) -> object:
    match what:
        case "put":
            assert other is not None
            transaction.put("keys", key, other)
            return None
        case "get":
            return transaction.get("keys", key)
        case "put_all":
            assert other is not None
            keys = sorted({key, key + b"0", key + b"1"})
            found = transaction.get_all("keys", keys)
            transaction.put_all("keys", dict.fromkeys(keys, other))
            return found
        case "write_all":  # as puts do
            assert other is not None
            keys = sorted({key, key + b"0", key + b"1"})
            found = transaction.get_all("keys", keys)
            there = {key for key, value in zip(keys, found, strict=True) if value is not None}
            transaction.insert_all("keys", dict.fromkeys([key for key in keys if key not in there], other))
            transaction.put_all("keys", dict.fromkeys(there, other))
            return found
        case "columns" | "delete_all":
            rows = {}
            for keys, values in transaction.scan_columns("keys", key, other):
                rows.update(zip(keys, values, strict=True))
            if what == "delete_all":
                transaction.delete_all("keys", list(rows), list(rows.values()))
            return list(rows.items())
        case "delete_behind":
            count = 0
            for keys, values in transaction.scan_columns("keys", key, other):
                transaction.delete_all("keys", keys, values)
                count += len(keys)
            return count
        case "count":
            return transaction.count_between("keys", key, other)
        case "delete":
            return transaction.delete("keys", key)
        case _:
            return list(transaction.scan("keys", key, other, reverse=what == "reverse"))


def test_large_rows_are_not_kept_when_they_are_read(store: Store) -> None:
    """A transaction reads them where it is applied, and every node would keep them."""
    large = b"v" * 10 * MAX_CACHED_RECORD_BYTES
    with changing(store) as writing:
        for key in (b"a", b"b", b"c"):
            writing.put("keys", key, b"small" if key == b"b" else large)
        commit(store, writing)
        writing.insert("keys", b"d", large)
        for _ in range(2):
            assert writing.get_all("keys", [b"c", b"d", b"b", b"none"]) == [large, large, b"small", None]
            assert writing.get("keys", b"a") == large
        assert large not in writing.memtables["keys"].known.values()
        writing.put_all("keys", {b"a": b"1", b"c": b"2", b"d": b"3"})
        commit(store, writing)
        assert writing.get_all("keys", [b"a", b"b", b"c", b"d"]) == [b"1", b"small", b"2", b"3"]
    _check_tallies(store)


def test_a_reader_gets_many_rows_in_any_order(store: Store) -> None:
    with changing(store) as writing:
        for key in (b"many a", b"many b", b"many c"):
            writing.put("keys", key, key.upper())
        commit(store, writing)
    with store.read() as reader:
        keys = [b"many c", b"none", b"many a", b"many c"]
        assert reader.get_all("keys", keys) == [b"MANY C", None, b"MANY A", b"MANY C"]
        assert reader.get_all("keys", []) == []


def _check_tallies(store: Store) -> None:
    """The bookkeeping of puts and deletes equals what recounting gives."""
    with store.read() as reader:
        records = list(reader.scan_records("keys", b"", None))
    checksum = store.state.checksums["keys"]
    assert checksum.keys == len(records)
    assert checksum.hash == sum(crc_of(record) for _, record in records)


@pytest.mark.parametrize("new", [1, 1000])
def test_a_scan_sees_rows_written_since_the_previous_scan(store: Store, new: int) -> None:
    keys = [b"%04d" % number for number in range(2 * new)]
    with changing(store) as writing:
        for part in (keys[::2], keys[1::2]):
            for key in part:
                writing.put("keys", key, b"")
            assert scanned(writing, b"", b"a") == sorted(scanned(writing, b"", b"a"))
        assert set(scanned(writing)) >= set(keys)


@pytest.mark.parametrize("again", ["put", "put_all"])
def test_a_deleted_row_that_returns_before_the_flush_is_found(store: Store, again: str) -> None:
    with changing(store) as writing:
        writing.insert_all("keys", dict.fromkeys((b"new/a", b"new/b", b"new/c"), b"1"))
        writing.freeze()
        assert scanned(writing, b"new/", b"new0") == [b"new/a", b"new/b", b"new/c"]
        writing.delete_all("keys", [b"new/a", b"new/b"], [b"1", b"1"])
        assert scanned(writing, b"new/", b"new0") == [b"new/c"]
        if again == "put":
            writing.put("keys", b"new/b", b"2")
        else:
            writing.put_all("keys", {b"new/b": b"2"})
        assert list(writing.scan("keys", b"new/", b"new0")) == [(b"new/b", b"2"), (b"new/c", b"1")]


@pytest.mark.parametrize("is_flushed", [True, False])
def test_a_short_range_costs_the_same_beside_many_unflushed_rows(tmp_path, is_flushed):
    """The head of a queue, whose earlier keys have come and gone."""
    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("keys", {b"queue/last": ()})
        if is_flushed:
            commit(store, tables)
        costs = set()
        for number in range(2000):
            tables.insert_all("keys", {b"queue/%d" % number: (), b"other/%d" % number: ()})
            tables.delete("keys", b"queue/%d" % number)
            assert tables.attempt(100, lambda: scanned(tables, b"queue/", b"queue0")) == [b"queue/last"]
            costs.add(tables.rows_touched)
        assert len(costs - {max(costs)}) <= 1


def test_rows_that_are_appended_beyond_a_range_are_not_indexed_for_it(tmp_path):
    """A compaction reads old versions while clients append new ones."""
    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("keys", {b"a": ()})
        commit(store, tables)
        appended = []
        for step in range(20):
            appended += (keys := [b"b%02d%03d" % (step, number) for number in range(400)])
            tables.insert_all("keys", dict.fromkeys(keys, ()))
            assert tables.attempt(200, lambda: scanned(tables, b"a", b"b")) == [b"a"]
        assert scanned(tables, b"b", b"c") == appended


@pytest.mark.parametrize("prefix", [b"a", b"c"], ids=["before the range", "beyond the range"])
@pytest.mark.parametrize(("written", "is_backlog"), [(1, False), (400, False), (3000, True)])
def test_a_large_read_blames_sorting_only_for_a_backlog(tmp_path, prefix, written, is_backlog):
    """Otherwise the event loop would retry the read for as long as clients write, instead of leaving it to a
    worker."""
    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("keys", {b"b%05d" % number: () for number in range(5000)})
        commit(store, tables)
        for step in range(3):
            tables.insert_all("keys", {prefix + b"%d%05d" % (step, number): () for number in range(written)})
            with pytest.raises(OverBudget):
                tables.attempt(1000, lambda: scanned(tables, b"b", b"c"))
            assert tables.has_sorted_keys == is_backlog


def test_a_backlog_of_unindexed_rows_is_worked_off_across_attempts(tmp_path):
    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("keys", {b"%05d" % number: () for number in range(3000)})
        for _ in range(3):
            with pytest.raises(OverBudget):
                tables.attempt(1000, lambda: tables.count_between("keys", b"", None))
        assert tables.attempt(1000, lambda: tables.count_between("keys", b"", None)) == 3000


@pytest.mark.parametrize("count", [10, 3000], ids=["pending", "sorted"])
@pytest.mark.interpreted
def test_a_read_that_fails_while_indexing_hides_no_rows_from_later_ones(tmp_path, count):
    def fail(*_):
        raise MemoryError

    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("keys", {b"%05d" % number: () for number in range(count)})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(unflushed_index.UnflushedIndex, "update", fail)
            with pytest.raises(MemoryError):
                tables.count_between("keys", b"", None)
        assert tables.count_between("keys", b"", None) == count


@pytest.mark.parametrize("is_flushed", [True, False])
@pytest.mark.parametrize("read", ["get", "get_all", "scan", "reverse"])
def test_large_values_count_against_a_budget(tmp_path, is_flushed, read):
    keys = [b"%d" % number for number in range(5)]
    with open_store(tmp_path / "data") as store, changing(store) as tables:
        tables.insert_all("results", dict.fromkeys(keys, bytes(1 << 20)))
        if is_flushed:
            commit(store, tables)
        reads = {
            "get": lambda: [tables.get("results", key) for key in keys],
            "get_all": lambda: tables.get_all("results", keys),
            "scan": lambda: list(tables.scan("results", b"")),
            "reverse": lambda: list(tables.scan("results", b"", None, reverse=True)),
        }
        with pytest.raises(OverBudget):
            tables.attempt(4096, reads[read])
        assert len(tables.attempt(8192, reads[read])) == len(keys)
