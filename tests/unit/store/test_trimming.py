"""Only entries whose effects are flushed are trimmed from the log."""

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from raftd.store import Store, Trimmed, verify
from raftd.store.limits import TRIM_BATCH_ENTRIES, UNJOURNALED_BYTES
from tests.support.kv.directories import WriterUnderTest, entry, open_member, writing


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with open_member(tmp_path / "data") as store:
        yield store


def write_entries(store: Store, first: int, last: int, size: int = 10) -> None:
    """One write and one commit of the tables for each."""
    with writing(store) as writer:
        for index in range(first, last + 1):
            written = entry(index, b"key%d=" % (index % 7) + bytes(size))
            writer.submit(entries=[written], committed=[written], flush_now=True)
            wait_for(writer, 2)


def wait_for(writer: WriterUnderTest, reports: int) -> None:
    while reports:
        reports -= len(writer.next_reports())


def test_the_newest_entries_stay(store: Store) -> None:
    store.trimming.kept_entries = 50
    write_entries(store, 2, 400)
    assert 50 <= store.position.last_index - store.position.base_index < 50 + 2 * TRIM_BATCH_ENTRIES
    assert verify(store).problems == ()
    assert store.recover().applied_index == 400


@pytest.mark.parametrize("per_write", [1, TRIM_BATCH_ENTRIES, 4 * TRIM_BATCH_ENTRIES])
def test_trimming_keeps_up_with_writes_that_skip_the_journal(store, per_write):
    store.trimming.kept_entries = 0
    value = bytes(UNJOURNALED_BYTES // per_write)
    for _ in range(max(8, 3 * TRIM_BATCH_ENTRIES // per_write)):
        last = store.trimming.flushed_index = store.position.last_index
        store.write_log([(None, [entry(last + 1 + it, value) for it in range(per_write)])])
        store.maintain_log()
    assert last - store.position.base_index < TRIM_BATCH_ENTRIES


def test_unflushed_entries_stay(store: Store) -> None:
    """Applied entries that no commit has are applied again after a crash."""
    store.trimming.kept_entries = 0
    with writing(store) as writer:
        for index in range(2, 200):
            writer.submit(entries=[entry(index)], committed=[entry(index)])
            wait_for(writer, 1)
        assert store.position.base_index == 0


def test_a_large_log_keeps_fewer_entries(store: Store) -> None:
    store.trimming.max_bytes = 200_000
    write_entries(store, 2, 300, size=2000)
    assert 0 < store.position.last_index - store.position.base_index < 200
    assert verify(store).problems == ()


def test_entries_after_a_pinned_entry_stay(store: Store) -> None:
    """So a follower that installs a snapshot finds what comes next (hazard 58)."""
    store.trimming.kept_entries = 0
    store.trimming.pin("fetch", 70)
    write_entries(store, 2, 300)
    assert 0 < store.position.base_index <= 70


@pytest.mark.slow
def test_pins_are_released_independently(store: Store) -> None:
    """A copy for a follower and one by `defrag` can be in flight together."""
    store.trimming.kept_entries = 0
    store.trimming.pin("copy for a follower", 70)
    store.trimming.pin("defragmentation", 150)
    store.trimming.release("copy for a follower")
    write_entries(store, 2, 300)
    assert 70 < store.position.base_index <= 150
    with pytest.raises(OSError, match="full"), store.trimming.pinned_unless_failed("fetch", 200):
        raise OSError("full")
    store.trimming.release("defragmentation")
    write_entries(store, 301, 500)
    assert store.position.base_index > 200


def test_trimmed_entries_are_not_loaded(store: Store) -> None:
    store.trimming.kept_entries = 0
    write_entries(store, 2, 200)
    base = store.position.base_index
    for index in (1, base):
        with pytest.raises(Trimmed) as trimmed:
            store.load_entries(index, 1000)
        assert (trimmed.value.base_index, trimmed.value.base_term) == (base, 1)
    previous_term, entries = store.load_entries(base + 1, 1000)
    assert (previous_term, entries[0].index) == (1, base + 1)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("writes_after", [0, 1, 5])
def test_a_crash_undoes_trimming_or_keeps_it_whole(tmp_path: Path, writes_after: int) -> None:
    """LMDB has committed nothing of it: the journal alone tells."""
    directory = tmp_path / "data"
    with open_member(directory) as store:
        write_entries(store, 2, 150)
    with open_member(directory) as store:
        store.trimming.kept_entries = 0
        first = entry(151)
        store.write_log([(None, [first])])
        store.maintain_log()
        trimmed_to = store.position.base_index
        assert trimmed_to > 0
        for index in range(152, 152 + writes_after):
            store.write_log([(None, [entry(index)])])
        store.abort_log()
    with open_member(directory) as store:
        assert verify(store).problems == ()
        assert store.position.base_index == (trimmed_to if writes_after else 0)
        assert store.position.last_index == 151 + writes_after
        assert [found.index for found in store.recover().entries] == list(range(151, 152 + writes_after))


@pytest.mark.slow
def test_freed_pages_are_used_again(store: Store) -> None:
    """The files stay as long as they are under constant data."""
    store.trimming.kept_entries = 10
    with mock.patch("raftd.store.log.journaled_database.JOURNAL_BYTES", 100_000):
        write_entries(store, 2, 200, size=2000)
        size_bytes = store.log.size_bytes()
        write_entries(store, 201, 800, size=2000)
    assert store.log.size_bytes() < 1.5 * size_bytes < 800 * 2000


def test_jobs_without_entries_do_not_trim_for_ever(store: Store) -> None:
    store.trimming.kept_entries = 0
    write_entries(store, 2, 100)
    base = store.position.base_index
    with writing(store) as writer:
        writer.submit(flush_now=True)
    assert store.position.base_index >= base
    assert store.log_commit_due is None
