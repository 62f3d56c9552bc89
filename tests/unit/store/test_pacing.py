"""Commits are short, and large entries are written to the log only once."""

from itertools import count

import pytest

from raftd.store.files.directory import JOURNAL_FILE
from raftd.store.files.pacing import Pacing
from raftd.store.limits import COMMIT_TARGET_S, FIRST_FLUSH_BYTES, MIN_STEP_BYTES, UNJOURNALED_BYTES
from raftd.store.log.journal import BLOCK_BYTES
from tests.support.kv.directories import entry, open_member, writing


def flush_sizes(pacing, value_bytes, puts_per_s, disk_bytes_per_s):
    """Return the sizes of the next flushes. A put changes two rows."""
    sizes = []
    for _ in range(8):
        puts = next(n for n in count(1) if pacing.is_due(n * value_bytes, 2 * n, n / puts_per_s))
        sizes.append(puts * value_bytes)
        pacing.note(sizes[-1], sizes[-1] / disk_bytes_per_s)
    return sizes


@pytest.mark.parametrize(("value_bytes", "puts_per_s"), [(1000, 200), (20_000, 300), (100_000, 1000)])
def test_large_values_and_light_loads_are_flushed_in_steps(value_bytes, puts_per_s):
    for size in flush_sizes(Pacing(), value_bytes, puts_per_s, 1 << 30):
        assert MIN_STEP_BYTES <= size <= 2 * MIN_STEP_BYTES + value_bytes


def test_a_compaction_does_not_make_large_values_look_small():
    assert Pacing().is_due(2 * MIN_STEP_BYTES, 10_100, 0.1, deleted_rows=10_000)
    assert not Pacing().is_due(100, 10_000, 0.1, deleted_rows=10_000)


def test_members_with_the_same_load_flush_at_different_times():
    assert flush_sizes(Pacing(), 10_000, 300, 1 << 30) != flush_sizes(Pacing(), 10_000, 300, 1 << 30)


def test_a_flood_of_small_values_accumulates_as_far_as_the_disk_allows():
    pacing = Pacing()
    for mib_per_s in (125, 20, 200):
        sizes = flush_sizes(pacing, 1000, 20_000, mib_per_s << 20)
        assert sizes[4:] == pytest.approx([(mib_per_s << 20) * COMMIT_TARGET_S] * 4, rel=0.01)
    assert max(flush_sizes(pacing, 1000, 20_000, 1 << 20)[1:]) <= 2 * MIN_STEP_BYTES


@pytest.mark.parametrize("flush", [(4096, 10.0), (1 << 20, 0.001)], ids=["slow syncs", "absorbed burst"])
def test_a_small_flush_says_nothing_about_the_disk(flush):
    pacing = Pacing()
    pacing.note(*flush)
    assert pacing.limit_bytes == FIRST_FLUSH_BYTES


@pytest.mark.parametrize(("size_bytes", "is_due"), [(MIN_STEP_BYTES // 2, False), (2 * MIN_STEP_BYTES, True)])
def test_a_step_of_bytes_commits_the_log_and_begins_a_flush(tmp_path, monkeypatch, size_bytes, is_due):
    monkeypatch.setattr("raftd.store.log.journaled_database.JOURNAL_COMMIT_DELAY_S", 3600)
    entries = [entry(index, b"k=" + bytes(size_bytes // 16)) for index in range(2, 18)]
    with open_member(tmp_path / "data") as store:
        for each in entries:
            store.write_log([(None, [each])])
        store.maintain_log()
        assert (store.log_commit_due is None) is is_due
        store.commit_log()
        with writing(store) as writer:
            for each in entries:
                writer.state.note_applied(each)
            assert (writer.state.begin_flush_if_due(0.0) is not None) is is_due


@pytest.mark.parametrize(
    ("size", "is_journaled"), [(UNJOURNALED_BYTES - 1, True), (UNJOURNALED_BYTES, False)]
)
def test_a_large_write_is_durable_without_the_journal(tmp_path, size, is_journaled):
    entries = [entry(2, b"before"), entry(3, b"x" * size), entry(4, b"after")]
    with open_member(tmp_path / "data") as store:
        for each in entries:
            store.write_log([(None, [each])])
        store.abort_log()  # as in a crash
    assert (b"x" * 10_000 in (tmp_path / "data" / JOURNAL_FILE).read_bytes()) is is_journaled
    with open_member(tmp_path / "data") as store:
        assert store.recover().entries == entries


def test_the_padding_of_small_records_does_not_count_towards_the_limit(tmp_path, monkeypatch):
    """The commit does not write it."""
    monkeypatch.setattr("raftd.store.log.journaled_database.JOURNAL_COMMIT_DELAY_S", 3600)
    with open_member(tmp_path / "data") as store:
        for index in range(2, 2 + 3 * MIN_STEP_BYTES // BLOCK_BYTES):
            store.write_log([(None, [entry(index, b"small")])])
            store.maintain_log()
            assert store.log_commit_due is not None
        store.commit_log()
