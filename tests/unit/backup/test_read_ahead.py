"""Records are fetched before their turn, within bounds, and are used in order."""

import threading

import pytest

from clientctl.tools.backup import repository as repositories
from clientctl.tools.backup.errors import Damaged, StorageError
from clientctl.tools.backup.objects import VERIFIED, Check, Entry, TimelineId
from clientctl.tools.backup.repository import Repository
from tests.support.waiting import BOUND_S
from tests.unit.backup.model import Memory

WIDTH = 4


@pytest.fixture
def stored():
    repository = Repository(Memory())
    repository.storage.parallel_reads = WIDTH
    entry = Entry(TimelineId(1, 1), VERIFIED, 0, 0, 1, 1)
    return repository, [repository.put_record(entry, Check(1, number, 0, "")) for number in range(3 * WIDTH)]


def numbers(repository, entries):
    return [read().hash for read in repository.get_records(entries, Check)]


def test_reads_overlap(stored):
    repository, entries = stored
    together, read = threading.Barrier(WIDTH, timeout=BOUND_S), repository.storage.read
    repository.storage.read = lambda name: (together.wait(), read(name))[1]
    assert numbers(repository, entries) == list(range(len(entries)))


@pytest.mark.parametrize(("fitting", "expected"), [(0, 1), (2, 2), (100, WIDTH)])
def test_reading_ahead_is_bounded(stored, monkeypatch, fitting, expected):
    repository, entries = stored
    started = []
    monkeypatch.setattr(repositories, "_fetch_in_thread", lambda fetch: started.append(fetch) or fetch)
    size_bytes = max(entry.size_bytes for entry in entries)
    monkeypatch.setattr(repositories, "READ_AHEAD_BYTES_MAX", fitting * size_bytes)
    ahead = [len(started) - used for used, _ in enumerate(repository.get_records(entries, Check))]
    assert (max(ahead), len(ahead)) == (expected, len(entries))


@pytest.mark.parametrize("error", [Damaged("it", "is missing"), StorageError("down")])
def test_a_failure_is_raised_in_its_turn_and_spares_the_others(stored, error):
    repository, entries = stored
    repository.storage.unreadable[entries[1].name] = error
    first, second, third = repository.get_records(entries[:3], Check)
    with pytest.raises(type(error)):
        second()
    assert (first().hash, third().hash) == (0, 2)


def test_without_threads_objects_are_read_in_turn(stored, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert numbers(*stored) == list(range(3 * WIDTH))
