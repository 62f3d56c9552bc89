"""Rows are counted in blocks that are always right: while rows come and go, after a restart, and when another
release has written the table."""

from random import Random

import pytest

from raftd.store import verify
from raftd.store.tables import block_cache, row_counts
from tests.support.kv.directories import open_member


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch):
    monkeypatch.setattr(row_counts, "MAX_ROWS_PER_BLOCK", 6)
    monkeypatch.setattr(row_counts, "ROWS_PER_SPLIT_BLOCK", 3)
    monkeypatch.setattr(block_cache, "MAX_CACHED_BLOCKS", 50)


def commit(store, change):
    transaction = store.begin_write()
    change(transaction)
    store.write(transaction.freeze())
    store.flush(store.state.applied_index)
    transaction.close()


def check(store, random, keys):
    """Whole, empty and reversed ranges too."""
    bounds = [b"", None, *random.choices(range(1200), k=40)]
    with store.read() as reader:
        for _ in range(60):
            start, end = random.choice(bounds) or 0, random.choice(bounds)
            start = b"%04d" % start
            end = b"%04d" % end if isinstance(end, int) else None
            found = reader.count_between("keys", start, end)
            between = sorted(key for key in keys if start <= key and (end is None or key < end))
            assert found == len(between), (start, end)
            assert [key for some, _ in reader.scan_columns("keys", start, end) for key in some] == between
        assert reader.count_between("keys", b"", None) == len(keys)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sample(first=1)
def test_a_range_has_as_many_rows_as_are_there(tmp_path, seed):
    random = Random(seed)
    keys = set()

    def change(transaction):
        most = random.choice([3, 60, 1000])
        for number in random.sample(range(1000), random.randrange(most)):
            key = b"%04d" % number
            if random.random() < (0.7 if len(keys) < 400 else 0.2):
                transaction.put("keys", key, number)
                keys.add(key)
            else:
                assert transaction.delete("keys", key) == (key in keys)
                keys.discard(key)

    for _ in range(5):
        with open_member(tmp_path / "data") as store:
            for _ in range(6):
                commit(store, change)
                check(store, random, keys)
            assert verify(store).problems == ()


def test_readers_of_different_flushes_share_no_blocks(tmp_path):
    with open_member(tmp_path / "data") as store:
        commit(store, lambda transaction: [transaction.put("keys", b"%04d" % key, 0) for key in range(300)])
        with store.read() as old:
            assert old.count_between("keys", b"", None) == 300
            commit(store, lambda it: [it.delete("keys", key) for key in (b"0000", b"0299")])
            with store.read() as new:
                for reader, count in [(new, 298), (old, 300)] * 2:
                    assert reader.count_between("keys", b"", None) == count
                    assert sum(len(keys) for keys, _ in reader.scan_columns("keys", b"", None)) == count
                assert len(store.data.block_cache("keys", new.lmdb.id()).blocks) == 50


def test_a_table_without_blocks_is_counted(tmp_path):
    """As one of an earlier release is."""
    with open_member(tmp_path / "data") as store:
        commit(store, lambda transaction: [transaction.put("keys", b"%04d" % key, key) for key in range(50)])
        with store.data.lmdb.begin(write=True) as transaction:
            transaction.drop(store.data.blocks["keys"], delete=False)
    with open_member(tmp_path / "data") as store:
        check(store, Random(1), {b"%04d" % key for key in range(50)})
        commit(store, lambda transaction: transaction.delete("keys", b"0007"))
    with open_member(tmp_path / "data") as store:
        check(store, Random(2), {b"%04d" % key for key in range(50) if key != 7})


def test_the_scrub_names_wrong_blocks(tmp_path):
    with open_member(tmp_path / "data") as store:
        commit(store, lambda transaction: [transaction.put("keys", b"%04d" % key, key) for key in range(50)])
        store._blocks["keys"].add([b"0001"], 1)
        commit(store, lambda transaction: None)
        (problem,) = verify(store).problems
        assert problem.text == "corrupt data: table keys: its blocks have 51 records instead of 50"
