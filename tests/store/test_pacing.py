"""A slow disk gets short commits, and large entries are written to the log only once."""

import math

import pytest

from raftd.store.files.directory import JOURNAL_FILE
from raftd.store.files.environment import Environment
from raftd.store.files.pacing import Pacing
from raftd.store.limits import COMMIT_TARGET_S, JOURNAL_BYTES, MIN_PACED_BYTES, UNJOURNALED_BYTES
from raftd.store.log.journal import BLOCK_BYTES
from tests.support.kv.directories import entry, open_member, write, writing

MAX_BYTES = 32 << 20


def commit_sizes(pacing, bytes_per_s, count):
    """Return the sizes of the next commits on a disk with this throughput."""
    sizes = []
    for _ in range(count):
        sizes.append(int(min(pacing.limit_bytes, MAX_BYTES)))
        pacing.note(sizes[-1], sizes[-1] / bytes_per_s)
    return sizes


@pytest.mark.parametrize("mib_per_s", [1, 8, 40, 125])
def test_commits_shrink_at_once_on_a_slow_disk_and_grow_back_on_a_fast_one(mib_per_s):
    pacing, bytes_per_s = Pacing(MAX_BYTES), mib_per_s << 20
    fitting_bytes = max(MIN_PACED_BYTES, bytes_per_s * COMMIT_TARGET_S)
    assert commit_sizes(pacing, bytes_per_s, 5)[1:] == pytest.approx([fitting_bytes] * 4, rel=0.01)
    commit_sizes(pacing, 1 << 30, 6)
    assert pacing.limit_bytes == math.inf


def test_a_small_commit_with_slow_syncs_sets_no_limit():
    pacing = Pacing(MAX_BYTES)
    pacing.note(4096, 10.0)
    assert pacing.limit_bytes == math.inf


@pytest.mark.parametrize(("commit_s", "is_flushed"), [(0.0, False), (1.0, True)])
def test_a_slow_commit_of_the_log_brings_the_first_flush_forward(tmp_path, monkeypatch, commit_s, is_flushed):
    commit = Environment.commit
    monkeypatch.setattr(Environment, "commit", lambda self: 0 * commit(self) + commit_s)
    large = entry(2, b"k=" + bytes(JOURNAL_BYTES // 2))
    with open_member(tmp_path / "data") as store:
        write(store, large, applied=False)
        with writing(store) as writer:
            writer.state.note_applied(large)
            job = writer.state.begin_flush_if_due(0.0)
            assert (job is not None) is is_flushed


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
    """Commits would stay frequent for good, since they would be too small to show that the disk is fast."""
    monkeypatch.setattr("raftd.store.log.journaled_database.JOURNAL_COMMIT_DELAY_S", 3600)
    with open_member(tmp_path / "data") as store:
        store._log_writes.pacing.limit_bytes = float(MIN_PACED_BYTES)
        for index in range(2, 2 + 2 * MIN_PACED_BYTES // BLOCK_BYTES):
            store.write_log([(None, [entry(index, b"small")])])
            store.maintain_log()
            assert store.log_commit_due is not None
        store.commit_log()
