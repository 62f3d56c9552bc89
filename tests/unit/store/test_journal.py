"""Changes that are only in the journal when a process ends are recovered at the next start, and no others."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from raftd.core.config import RaftConfig
from raftd.core.messages import Entry, HardState
from raftd.store import CorruptRecord, Store, verify
from raftd.store.limits import MAX_JOURNAL_BYTES
from raftd.store.log.journal import BLOCK_BYTES
from tests.support.kv.directories import entry, open_member


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    return directory


def write_and_die(directory: Path, writes: Sequence[Entry | HardState]) -> None:
    """Each made durable by itself, and none of them committed by LMDB."""
    with open_member(directory) as store:
        for write in writes:
            log(store, write)
        store.abort_log()


def log(store: Store, write: Entry | HardState) -> None:
    store.write_log([(write, ()) if isinstance(write, HardState) else (None, [write])])


def recovered(directory: Path) -> list[Entry]:
    """The log after the entry at index 1, and nothing is wrong with it."""
    with open_member(directory) as store:
        assert verify(store).problems == ()
        return store.recover().entries


def change(directory: Path, offset: int, to: Callable[[bytes], bytes]) -> None:
    """One block of the journal."""
    with (directory / "log.journal").open("r+b") as journal:
        journal.seek(offset)
        block = to(journal.read(BLOCK_BYTES))
        journal.seek(offset)
        journal.write(block)


def flipped(block: bytes) -> bytes:
    return block[:100] + bytes([block[100] ^ 1]) + block[101:]


@contextmanager
def power_loss_afterwards(directory: Path) -> Iterator[None]:
    """Then the journal has what was synced, and the page cache is gone."""
    journal = directory / "log.journal"
    on_disk = journal.read_bytes()

    def sync(descriptor: int) -> None:
        nonlocal on_disk
        on_disk = journal.read_bytes()

    with mock.patch("raftd.store.log.journal.sync_data", sync):
        yield
    journal.write_bytes(on_disk)


def test_what_was_written_survives_a_power_loss(directory: Path) -> None:
    """Hazards 59, 79."""
    with power_loss_afterwards(directory):
        write_and_die(directory, [HardState(3, 7), entry(2, term=3), entry(3, b"x" * 10_000, term=3)])
    assert recovered(directory) == [entry(2, term=3), entry(3, b"x" * 10_000, term=3)]


def test_a_record_that_a_start_found_in_the_page_cache_survives_a_power_loss(directory: Path) -> None:
    with power_loss_afterwards(directory):
        with mock.patch("raftd.store.log.journal.sync_data"):  # killed before the sync
            write_and_die(directory, [entry(2)])
        assert recovered(directory) == [entry(2)]
    assert recovered(directory) == [entry(2)]


def test_term_vote_and_entries_are_there_again(directory: Path) -> None:
    write_and_die(directory, [HardState(3, 7), entry(2, term=3), entry(3, b"x" * 10_000, term=3)])
    assert recovered(directory) == [entry(2, term=3), entry(3, b"x" * 10_000, term=3)]
    with open_member(directory) as store:
        assert store.recover().hard_state == HardState(3, 7)


def test_replaced_entries_stay_replaced(directory: Path) -> None:
    """§5.3, and hazard 5: the deletions are repeated too."""
    write_and_die(directory, [entry(2), entry(3), entry(4), entry(3, b"new", term=2)])
    assert recovered(directory) == [entry(2), entry(3, b"new", term=2)]


def test_the_journal_continues_after_each_crash(directory: Path) -> None:
    expected = []
    for index in range(2, 12):
        write_and_die(directory, [entry(index, b"%d" % index)])
        expected.append(entry(index, b"%d" % index))
    assert recovered(directory) == expected


def test_the_journal_wraps_around_when_it_is_full(directory: Path) -> None:
    """Its earlier records stand behind the new ones, and are not taken for them."""
    entries = [entry(index, bytes(3000 * (index % 4))) for index in range(2, 100)]
    with (
        mock.patch("raftd.store.log.journaled_database.JOURNAL_BYTES", 10 * BLOCK_BYTES),
        open_member(directory) as store,
    ):
        for written in entries:
            log(store, written)
            store.maintain_log()
        store.abort_log()
    assert recovered(directory) == entries
    assert recovered(directory) == entries


@pytest.mark.parametrize("torn_block", [0, 1, 2])
def test_a_record_torn_by_a_power_loss_is_discarded(directory: Path, torn_block: int) -> None:
    """Hazard 74: any of its blocks may be missing."""
    write_and_die(directory, [entry(2), entry(3, b"\1" * 10_000)])
    change(directory, (1 + torn_block) * BLOCK_BYTES, lambda block: bytes(len(block)))
    assert recovered(directory) == [entry(2)]
    write_and_die(directory, [entry(3, b"other"), entry(4)])
    assert recovered(directory) == [entry(2), entry(3, b"other"), entry(4)]


@pytest.mark.parametrize("damage", [flipped, lambda block: bytes(len(block))])
@pytest.mark.parametrize("number", [0, 1])
def test_a_damaged_record_is_not_taken_for_the_end(
    directory: Path, number: int, damage: Callable[[bytes], bytes]
) -> None:
    """Hazard 75: those after it were acknowledged, and so was this one."""
    write_and_die(directory, [entry(2, b"\1" * 200), entry(3, b"\1" * 200), entry(4)])
    change(directory, number * BLOCK_BYTES, damage)
    with pytest.raises(CorruptRecord, match=rf"log.journal, record {number}: it is damaged"):
        open_member(directory)


@pytest.mark.parametrize("left", [None, b"", bytes(1 << 20)])
def test_a_lost_journal_is_refused(directory: Path, left: bytes | None) -> None:
    """Hazard 28: missing, empty or zeros, as after a copy of the databases alone."""
    write_and_die(directory, [HardState(7, 3), entry(2)])
    for path in directory.glob("log.journal*"):
        path.unlink()
    if left is not None:
        (directory / "log.journal").write_bytes(left)
    with pytest.raises(CorruptRecord, match="put the whole directory back as it was"):
        open_member(directory)


def test_a_journal_without_its_database_is_refused(directory: Path) -> None:
    """Hazard 43: it would come back as another member, and what it had acknowledged would be gone."""
    write_and_die(directory, [HardState(7, 3), entry(2)])
    for path in (*directory.glob("log.mdb*"), *directory.glob("data.mdb*")):
        path.unlink()
    with pytest.raises(CorruptRecord, match="it is empty, but the log's journal is not"):
        open_member(directory)


def test_another_journal_is_refused(tmp_path: Path, directory: Path) -> None:
    """Hazard 43: of another member, and so for one of another time."""
    with open_member(tmp_path / "other"):
        pass
    write_and_die(tmp_path / "other", [entry(2)])
    (directory / "log.journal").write_bytes((tmp_path / "other" / "log.journal").read_bytes())
    with pytest.raises(CorruptRecord, match="put the whole directory back as it was"):
        open_member(directory)


def test_the_core_has_the_entries_that_the_database_lacks(directory: Path) -> None:
    """Nobody asks `Store.load_entries` for it: what a follower lacks is older."""
    assert RaftConfig(1, (1,)).log_cache_bytes > 2 * MAX_JOURNAL_BYTES
    entries = [entry(index, bytes(256 << 10)) for index in range(2, 2 + (MAX_JOURNAL_BYTES >> 18))]
    with open_member(directory) as store:
        store.write_log([(None, entries)])
        assert store.load_entries(2, 1 << 30) == (1, entries)


@pytest.mark.interpreted
@pytest.mark.parametrize("step", ["store.append_entries", "log.journal.Journal.append"])
def test_an_interrupted_write_leaves_no_partial_data(directory: Path, step: str) -> None:
    with open_member(directory) as store:
        log(store, HardState(2, 7))
        interrupt = mock.patch(f"raftd.store.{step}", side_effect=KeyboardInterrupt)
        with interrupt, pytest.raises(KeyboardInterrupt):
            store.write_log([(HardState(3, 8), [entry(2, term=3)])])
    with open_member(directory) as store:
        assert store.recover().hard_state == HardState(2, 7)
