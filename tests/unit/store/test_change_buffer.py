"""Scattered changes cost few pages, and nobody can tell whether a row is buffered."""

from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from raftd.store import AppliedState, CorruptRecord, DiskFull, StoreRefused, verify
from raftd.store.bulk_load import update
from raftd.store.files.directory import DATA_FILE
from raftd.store.files.environment import CHANGE_BUFFER, META
from raftd.store.limits import BUFFER_LIMITS, MERGE_IDLE_S, MERGE_INTERVAL_S, ROWS_PER_CALL
from raftd.store.meta.persistent_state import STATE_KEY, read_state
from raftd.store.tables.change_buffer import ChangeBuffer
from raftd.store.tables.immutable_memtable import ImmutableMemtable
from tests.support.archives import unpack
from tests.support.kv.directories import TABLES, TINY_BUFFER, commit, entry, open_member, raw
from tests.support.volumes import FILE_SYSTEMS, mounted

ROWS, PAGE_BYTES = 40_000, 4096


def key_at(number):
    return b"%0100d" % number


def change(store, rows, table="keys"):
    with closing(store.begin_write()) as tables:
        tables.put_all(table, rows)
        commit(store, tables)


def pages_of(store):
    content = store.data.path.read_bytes()
    return {content[offset : offset + PAGE_BYTES] for offset in range(0, len(content), PAGE_BYTES)}


@pytest.fixture
def large(tmp_path):
    """A store with the real limits, whose keys have even numbers."""
    with open_member(tmp_path / "data") as store:
        change(store, {key_at(2 * number): 0 for number in range(ROWS)})
        yield store


def scatter(store, value=1, offset=0):
    change(store, {key_at(2 * number + offset): value for number in Random(1).sample(range(ROWS), 1000)})


@pytest.mark.parametrize(("value", "offset"), [(1, 0), (1, 1), (None, 0)], ids=["update", "create", "delete"])
def test_a_flush_of_random_keys_changes_few_pages(large, value, offset):
    before = pages_of(large)
    scatter(large, value, offset)
    buffered = pages_of(large)
    while not large.change_buffer.is_empty:
        update(large, lambda _: None)
    assert len(buffered - before) < 250 < 600 < len(pages_of(large) - before)


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_merge_that_finds_no_space_loses_nothing(tmp_path, file_system):
    with mounted(tmp_path, file_system, 32) as volume:
        (volume.path / "data-runtime").symlink_to(tmp_path)
        with open_member(volume.path / "data") as store:
            change(store, {key_at(2 * number): 0 for number in range(ROWS)})
            scatter(store)
        volume.leave("blocks")
        with open_member(volume.path / "data") as store:
            with pytest.raises(DiskFull):
                update(store, lambda _: None)
            with store.read() as reader:
                assert sum(value for _, value in reader.scan("keys", b"")) == 1000
            volume.free()
            store.undo_flush()
            while not store.change_buffer.is_empty:
                update(store, lambda _: None)
            with store.read() as reader:
                assert sum(value for _, value in reader.scan("keys", b"")) == 1000
            assert verify(store).problems == ()


def test_adjacent_and_large_rows_are_written_in_place(large):
    change(large, {key_at(number): 1 for number in range(3000)})
    for value in (bytes(3000), None):
        scatter(large, value)
        assert large.change_buffer.is_empty


@pytest.mark.parametrize(
    ("value", "offset"),
    [(1, 0), (1, 1), (1, 2 * ROWS), (None, 0)],
    ids=["update", "create", "append", "delete"],
)
def test_a_large_flush_takes_few_samples(large, value, offset):
    """A long series of them would keep the GIL from the event loop."""
    rows, written = {key_at(2 * number + offset): value for number in range(ROWS)}, {}
    buffer = ChangeBuffer(large.data, lambda table, rest, pause: written.update(rest.changed))
    transaction = large.data.write_transaction()
    cursor = Mock(wraps=transaction.cursor(large.data.handles["keys"]))
    large.data._open_write = Mock(wraps=transaction, cursor=lambda handle: nullcontext(cursor))
    buffer.write("keys", ImmutableMemtable({}, rows, {}), lambda: None)
    assert written == rows
    assert 0 < cursor.set_range.call_count <= 64


def test_a_large_flush_buffers_only_its_scattered_part(large):
    scattered, appended = range(0, 2 * ROWS, 20), range(2 * ROWS, 2 * ROWS + 10_000)
    change(large, {key_at(number): 1 for number in (*scattered, *appended)})
    buffered = [int(key) for key, _ in large.data.buffered["keys"].between(b"", None)]
    assert len(buffered) > len(scattered) / 2
    assert max(buffered) < appended[len(appended) // 50]
    with large.read() as reader:
        assert sum(value for _, value in reader.scan("keys", b"")) == len(scattered) + len(appended)


@pytest.mark.parametrize("dense", [0, 20_000], ids=["alone", "beside many adjacent ones"])
@pytest.mark.parametrize("value", [1, None], ids=["update", "delete"])
def test_scattered_changes_in_a_small_part_of_a_large_table_are_written_in_place(large, value, dense):
    """A compaction deletes so. Buffering its rows would force five flushes a second, and save no page."""
    numbers = [*Random(1).sample(range(10_000), 2000), *range(ROWS - dense, ROWS)]
    change(large, {key_at(2 * number): value for number in numbers})
    assert large.change_buffer.is_empty


def test_the_buffer_and_its_records_are_bounded(large):
    large.change_buffer.limits = replace(BUFFER_LIMITS, rows_max=640, merged_pages=8.0)
    random = Random(1)
    for value in range(40):
        change(large, {key_at(2 * random.randrange(ROWS)): value for _ in range(256)})
        assert 0 < large.data.buffered["keys"].count < 640 + ROWS_PER_CALL
        assert large.row_count(CHANGE_BUFFER) < 100


LOADS = {
    "ascending": lambda step: range(300 * step, 300 * (step + 1), 5),
    "ascending-and-last": lambda step: [*range(300 * step, 300 * (step + 1), 5), ROWS - 1],
    "descending": lambda step: range(ROWS - 300 * (step + 1), ROWS - 300 * step, 5),
    "random": lambda step: Random(step).sample(range(ROWS), 60),
    "repeated": lambda step: range(0, ROWS, 200),
}


def recorded_changes(store):
    with store.read() as reader:
        return sum(len(changes) for _, changes in reader.scan(CHANGE_BUFFER, b""))


@pytest.mark.parametrize("key_bytes", [100, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize("load", LOADS)
def test_the_records_stay_bounded_under_a_load_without_pauses(tmp_path, load, key_bytes):
    keys = [b"%0*d" % (key_bytes, number) for number in range(ROWS)]
    model, most_rows = dict.fromkeys(keys, 0), 0
    with open_member(tmp_path / "data") as store:
        change(store, model)
        store.change_buffer.limits = replace(BUFFER_LIMITS, table_rows_min=2, rows_max=320, merged_pages=16.0)
        if load == "ascending":  # the sweeps alone suffice
            store.change_buffer.limits = replace(store.change_buffer.limits, changes_per_row_max=ROWS)
        for step in range(100):
            rows = {keys[number]: step for number in LOADS[load](step)}
            change(store, rows)
            model |= rows
            most_rows = max(most_rows, store.data.buffered["keys"].count)
            assert recorded_changes(store) <= 12 * most_rows
            # What a start would rebuild from the records.
            rebuilt = ChangeBuffer(store.data, None).load(store.data.write_transaction())["keys"]
            assert list(rebuilt.between(b"", None)) == list(store.data.buffered["keys"].between(b"", None))
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert dict(reader.scan("keys", b"")) == model


def test_records_that_an_earlier_release_has_piled_up_are_deleted(tmp_path):
    unpack(Path(__file__).parents[2] / "releases/815443fa-change-buffer.tar.xz", tmp_path)
    with open_member(tmp_path / "data") as store:
        store.change_buffer.limits = replace(BUFFER_LIMITS, table_rows_min=0, merged_pages=1.0)
        assert recorded_changes(store) > 1000
        change(store, {key_at(0): 1})
        assert 0 < recorded_changes(store) < 100
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert dict(reader.scan("keys", b"")) == {key_at(n): int(n % 5 == 0) for n in range(4000)}


def test_the_state_lists_the_change_buffer_only_while_rows_are_buffered(large):
    def read_as_a_snapshot():
        with large.read() as reader:
            read_state(reader.get_record(META, STATE_KEY), TABLES)

    scatter(large)
    with pytest.raises(StoreRefused, match=CHANGE_BUFFER):
        read_as_a_snapshot()
    while not large.change_buffer.is_empty:
        update(large, lambda _: None)
    read_as_a_snapshot()


def test_merges_are_paced_unless_the_node_is_idle(large):
    def flushes(now):
        if job := state.begin_flush_if_due(now):
            state.end_flush()
        return job is not None

    scatter(large)
    with closing(AppliedState(large)) as state:
        state.note_applied(entry(2))
        times = [0, MERGE_INTERVAL_S / 2, MERGE_INTERVAL_S, MERGE_IDLE_S, MERGE_IDLE_S]
        assert [flushes(float(now)) for now in times] == [True, False, True, True, True]


@pytest.mark.parametrize("damage", ["lost", "flipped"])
def test_a_damaged_record_is_noticed_at_the_start(tmp_path, damage):
    with open_member(tmp_path / "data") as store:
        store.change_buffer.limits = TINY_BUFFER
        for value in range(2):
            change(store, {b"%d" % number: value for number in range(20)})
    with raw(tmp_path / "data", DATA_FILE) as database, database.begin(write=True) as transaction:
        cursor = transaction.cursor(database.open_db(CHANGE_BUFFER.encode(), txn=transaction))
        assert cursor.first()
        assert cursor.delete() if damage == "lost" else cursor.put(cursor.key(), cursor.value()[::-1])
    with pytest.raises(CorruptRecord, match=CHANGE_BUFFER), open_member(tmp_path / "data") as store:
        store.recover()


def test_the_first_format_of_the_buffer_still_opens(tmp_path):
    unpack(Path(__file__).parents[2] / "releases/change-buffer.tar.xz", tmp_path)
    with open_member(tmp_path / "data") as store, store.read() as reader:
        assert not store.change_buffer.is_empty
        assert dict(reader.scan("keys", b"")) == {b"%d" % number: number for number in range(1, 30, 2)}


def check_reads(reader, table, model, random):
    keys = [b"%d" % random.randrange(1500) for _ in range(40)]
    assert [reader.get(table, key) for key in keys[:10]] == [model.get(key) for key in keys[:10]]
    assert reader.get_all(table, keys) == [model.get(key) for key in keys]
    for start, end in ((b"", None), sorted(keys[:2]), keys[2:4]):
        rows = sorted(row for row in model.items() if start <= row[0] and (end is None or row[0] < end))
        assert list(reader.scan(table, start, end)) == rows
        assert list(reader.scan(table, start, end, reverse=True)) == rows[::-1]
        assert [key for some, _ in reader.scan_columns(table, start, end) for key in some] == list(dict(rows))
        assert reader.count_between(table, start, end) == len(rows)


def change_at_random(tables, table, model, random):
    for _ in range(random.choice([1, 30, 300])):
        key = b"%d" % random.randrange(1500)
        if random.random() < 0.3:
            assert tables.delete(table, key) == (model.pop(key, None) is not None)
            continue
        if random.random() < 0.5:
            assert tables.get(table, key) == model.get(key)
        write = tables.put if key in model or random.random() < 0.5 else tables.insert
        model[key] = random.randbytes(random.choice([1, 2, 3, 200]))
        write(table, key, model[key])


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_all_readers_see_the_buffered_rows_across_restarts_and_failed_flushes(tmp_path, table, seed):
    random, model, buffered = Random(seed), {}, 0
    for _ in range(3):
        with open_member(tmp_path / "data") as store, closing(store.begin_write()) as tables:
            store.change_buffer.limits = replace(TINY_BUFFER, merged_pages=4.0, scattered_distance=seed % 2)
            for _ in range(10):
                before, parts = dict(model), []
                tables.hand_over = parts.append
                change_at_random(tables, table, model, random)
                with store.read() as earlier, closing(tables.view()) as view:
                    check_reads(tables, table, model, random)
                    for fails in [True] * random.randrange(2) + [False]:
                        for part in parts:
                            store.write(part)
                        if fails:
                            store.change_buffer.merge(lambda: None)
                            store.undo_flush()
                    store.flush(1)
                    check_reads(earlier, table, before, random)
                    check_reads(view, table, model, random)
                tables.mark_flushed(parts)
                assert store.row_count(table) == len(model)
                buffered += not store.change_buffer.is_empty
            assert verify(store).problems == ()
    assert buffered > 10
