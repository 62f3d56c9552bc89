"""An uploader tells its own cluster from one that has the same id, or the same revision."""

import fcntl
import os
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from clientctl.tools.backup.errors import Diverged
from clientctl.tools.backup.lineage import check_last_change
from clientctl.tools.backup.objects import Mark, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import rows_of
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.backup.uploader import clones
from clientctl.tools.backup.uploader.mark_writer import MarkWriter
from clientctl.tools.backup.volume import Volume
from raftd.shared.pb.kv_pb2 import Event, KeyValue

TIMELINE = TimelineId(1, 1)


@pytest.mark.parametrize(("is_alive", "is_ours"), [(True, False), (True, True), (False, False)])
async def test_only_a_foreign_mark_that_is_renewed_shows_a_clone(
    autojump_clock, monkeypatch, is_alive, is_ours
):
    looks = count()

    def others_on(timeline):
        return {Mark(timeline, 1, 1, next(looks) // 3 if is_alive else 0, "0")}

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(clones, "in_thread", at_once)  # simulated time would pass during a thread's work
    context = SimpleNamespace(
        mark_writer=SimpleNamespace(others_on=others_on),
        status=SimpleNamespace(say=lambda text: None),
        policy=SimpleNamespace(interval_s=1),
    )
    assert await clones.is_of_clone(context, TIMELINE, lambda mark: is_ours) == (is_alive and not is_ours)


async def test_a_backup_that_ends_with_a_deletion_fits_only_a_cluster_that_has_made_it(client):
    await client.put("deleted", "")
    await client.put("kept", "")
    revision = (await client.delete("deleted")).header.revision

    async def check(key):
        (row,) = rows_of([Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision))])
        await check_last_change(client, revision, row)

    await check(b"deleted")
    for key in (b"kept", b"never written"):
        with pytest.raises(Diverged):
            await check(key)


@pytest.mark.parametrize("is_local", [True, False])
def test_a_killed_uploaders_mark_counts_only_where_locks_cannot_tell(tmp_path, monkeypatch, is_local):
    monkeypatch.setattr(os, "major", lambda device: int(is_local))
    storage = Directory(tmp_path / "backup")
    volumes = Volume(storage), Volume(storage)
    first, second = (MarkWriter(Repository(storage), volume) for volume in volumes)
    first.confirm(TIMELINE, 1, 1)
    assert second.others_on(TIMELINE)
    volumes[0].leave()  # as the kernel does
    assert bool(second.others_on(TIMELINE)) != is_local
    second.leave()


def test_an_uploader_that_was_alone_notices_the_next_one(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "major", lambda device: 1)
    storage = Directory(tmp_path / "backup")
    first, second = (MarkWriter(Repository(storage), Volume(storage)) for _ in range(2))
    first.confirm(TIMELINE, 1, 1)
    assert not first.others_on(TIMELINE)
    second.confirm(TIMELINE, 1, 1)
    assert first.others_on(TIMELINE)
    first.leave()
    second.leave()
    later = Volume(storage)
    assert later.is_alone()
    later.leave()


@pytest.fixture
def volumes(tmp_path, monkeypatch):
    """Two uploaders' views of one local directory."""
    monkeypatch.setattr(os, "major", lambda device: 1)
    (tmp_path / "backup").mkdir()
    first, second = (Volume(Directory(tmp_path / "backup")) for _ in range(2))
    yield first, second
    first.leave()
    second.leave()


def test_another_programs_lock_neither_holds_an_uploader_up_nor_hides_it(volumes):
    first, second = volumes
    descriptor = os.open(first.path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    first.join()
    os.close(descriptor)
    assert not second.is_alone()


def test_an_uploader_is_seen_while_it_looks_for_others(volumes, monkeypatch):
    first, second = volumes
    first.join()
    second.join()
    answers = []

    def interleaved(call, *arguments):
        try:
            return call(*arguments)
        finally:
            monkeypatch.setattr(fcntl, call.__name__, call)
            answers.append(second.is_alone())

    for call in (fcntl.flock, fcntl.fcntl):
        monkeypatch.setattr(fcntl, call.__name__, partial(interleaved, call))
    assert not first.is_alone()
    assert answers == [False]


def test_an_uploader_is_seen_in_a_directory_that_was_created_again(volumes):
    first, second = volumes
    first.join()
    first.path.rmdir()
    first.path.mkdir()
    first.join()
    assert not second.is_alone()
