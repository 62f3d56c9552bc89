"""A directory is used only on its volume, and backup.env only if systemd reads it as it is meant."""

import errno
import io
import os
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from clientctl.tools.backup.config import LIVE_S
from clientctl.tools.backup.errors import BackupError, Damaged, StorageError, VolumeFull
from clientctl.tools.backup.objects import Mark, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.service_check import read_url
from clientctl.tools.backup.storage import directory, open_storage
from clientctl.tools.backup.uploader.mark_writer import MarkWriter


@pytest.fixture
def volume(tmp_path, monkeypatch):
    """An empty mount point, and tables of mounts that do not name it yet."""
    for name in ("FSTAB", "MOUNTS"):
        (tmp_path / name).write_text("/dev/root / ext4 rw 0 0\n")
        monkeypatch.setattr(directory, name, tmp_path / name)
    (tmp_path / "a volume").mkdir()
    return tmp_path.resolve() / "a volume"


def mount(table, volume):
    table.write_text(
        "/dev/root / ext4 rw 0 0\nvault:/srv " + str(volume).replace(" ", r"\040") + " nfs rw 0 0\n"
    )


@pytest.mark.parametrize("below", ["", "raftd"])
@pytest.mark.parametrize("known_from", ["FSTAB", "MOUNTS"])
def test_an_absent_volume_is_not_written_to(volume, below, known_from):
    storage = open_storage(str(volume / below))
    mount(getattr(directory, known_from), volume)
    if known_from == "MOUNTS":
        assert list(storage.list()) == []
        directory.MOUNTS.write_text("/dev/root / ext4 rw 0 0\n")
    for use in (lambda: list(storage.list()), lambda: storage.write("0001/a", io.BytesIO())):
        with pytest.raises(StorageError, match="a volume, which is not mounted"):
            use()
    assert list(volume.iterdir()) == []
    mount(directory.MOUNTS, volume)
    storage.write("0001/a", io.BytesIO(b"1"))
    assert list(storage.list()) == [("0001/a", 1)]


def test_an_outage_of_the_storage_does_not_make_other_uploaders_look_dead(tmp_path):
    repository = Repository(open_storage(str(tmp_path / "backup")))
    one, other = MarkWriter(repository), MarkWriter(repository)
    for number, mark_writer in enumerate((one, other), 1):
        mark_writer.confirm(TimelineId(number, number), number, 1)
    one.renew(True, 0)
    with patch.object(repository, "put_mark", side_effect=StorageError), pytest.raises(StorageError):
        one.renew(True, LIVE_S)
    for seconds, live in ((2 * LIVE_S, 2), (4 * LIVE_S, 1)):
        one.renew(True, seconds)
        assert sum(it.is_live for it in repository.marks()) == live


def test_an_uploader_that_has_stopped_does_not_look_alive_again(tmp_path):
    repository = Repository(open_storage(str(tmp_path / "backup")))
    mark_writer = MarkWriter(repository)
    mark_writer.confirm(TimelineId(1, 1), 1, 1)
    mark_writer.leave()
    mark_writer.confirm(TimelineId(1, 1), 1, 2)
    mark_writer.renew(True, 0)
    assert [it.is_live for it in repository.marks()] == [False]


def test_parents_are_not_created(volume):
    with pytest.raises(StorageError, match="backups is not a directory"):
        open_storage(str(volume / "backups" / "raftd")).write("0001/a", io.BytesIO())


def test_a_local_name_with_a_colon_can_be_given(volume, monkeypatch):
    monkeypatch.chdir(volume)
    open_storage("./s3:bucket").write("0001/a", io.BytesIO())
    assert (volume / "s3:bucket/0001/a").exists()


@pytest.mark.parametrize(
    "content",
    [
        b"BACKUP_URL=/mnt/b",
        b"# a comment\r\n\r\n; another\r\n BACKUP_URL = /mnt/b \r\nAWS_SECRET_ACCESS_KEY=a#b\r\n",
        b'BACKUP_URL="/mnt/b"\nBACKUP_FLAGS=--keep 7d \\\n  --keep-daily 3\n',
        b"BACKUP_FLAGS='--keep 7d\n--user root:a #1'\nBACKUP_URL='/mnt/b'\nAWS_PROFILE=\n",
        b"BACKUP_URL='/mnt'\"/b\"\nAWS_SECRET_ACCESS_KEY='it'\"'\"'s'\n",
    ],
)
def test_an_environment_file_is_read(tmp_path, content):
    (tmp_path / "backup.env").write_bytes(content)
    assert read_url(tmp_path / "backup.env") == "/mnt/b"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("BACKUP_URL=/b".encode("utf-8-sig"), "byte-order mark"),
        ("BACKUP_URL=/b".encode("utf-16"), "is not UTF-8 text"),
        ("BACKUP_URL=/ü".encode("latin-1"), "is not UTF-8 text"),
        (b"BACKUP_URL=/b\nexport AWS_SECRET_ACCESS_KEY=secret", "line 2, begins with `export`"),
        (b"BACKUP_URL=s3://b/c # production", "line 1, ends with a comment"),
        (b'BACKUP_URL=/b\nAWS_SECRET_ACCESS_KEY="secret" # rotated', "line 2, ends with a comment"),
        (b"BACKUP_URL: /b", "is not NAME=VALUE"),
        (b'BACKUP_URL="/b\n', "close its quote"),
        (b"backup_url=/b", "needs a line BACKUP_URL="),
        (b"BACKUP_URL=s3:/b", "needs a line BACKUP_URL="),
    ],
)
def test_an_environment_file_that_systemd_misreads_is_refused(tmp_path, content, cause):
    (tmp_path / "backup.env").write_bytes(content)
    with pytest.raises(BackupError, match=cause) as refused:
        read_url(tmp_path / "backup.env")
    assert "secret" not in str(refused.value)


def test_an_object_is_private_and_durable_with_all_its_directories(tmp_path):
    synced, path = [], tmp_path / "backup/1/object"
    with patch("os.fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, path.exists()))):
        open_storage(str(tmp_path / "backup")).write("1/object", io.BytesIO(b"secret"))
    order = tmp_path, path.parents[1], path, path.parent
    assert synced == [(it.stat().st_ino, it == path.parent) for it in order]
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_failed_write_is_reported_and_leaves_nothing(tmp_path):
    storage = open_storage(str(tmp_path))
    with patch("shutil.copyfileobj", side_effect=OSError(errno.ENOSPC, "full")), pytest.raises(VolumeFull):
        storage.write("1/object", io.BytesIO(b"content"))
    (tmp_path / "2024-notes").touch()
    assert not list(storage.list())
    with pytest.raises(Damaged, match="is missing"):
        list(storage.read("1/object"))


@pytest.mark.parametrize(
    ("total", "free", "size", "fits"),
    [(1280, 15, 5, True), (1280, 14, 5, False), (1280, 0, 0, True), (0, 0, 5, True)],
)
def test_only_marks_may_take_the_last_space_of_a_volume(tmp_path, total, free, size, fits):
    storage = open_storage(str(tmp_path))
    with patch("shutil.disk_usage", lambda _: SimpleNamespace(total=total, free=free)), suppress(VolumeFull):
        storage.write("1/object", io.BytesIO(bytes(size)))
    assert list(storage.list("1", "1/object")) == [("1/object", size)] * fits


def test_an_uploader_replaces_only_the_marks_that_its_own_supersedes(tmp_path):
    repository, own, other = Repository(open_storage(str(tmp_path))), TimelineId(1, 1), TimelineId(2, 2)
    beside, superseded = Mark(own, 1, 1, 3, "aa"), Mark(own, 1, 2, 5, "bb", is_live=False)
    kept = {beside, Mark(own, 1, 3, 9, "cc", is_live=False), Mark(other, 1, 4, 1, "dd")}
    for mark in (*kept, superseded):
        repository.put_mark(mark)
    mark_writer = MarkWriter(repository)
    assert [mark_writer.confirm(own, 1, revision) for revision in (5, 6, 5)] == [5, 6, 6]
    (mark,) = set(repository.marks()) ^ kept
    assert (mark.turn, mark_writer.others_on(own)) == (5, {beside})
    repository.storage.delete(mark.name)
    mark_writer.confirm(own, 1, 6)
    mark_writer.confirm(other, 1, 7)
    assert {(it.timeline, it.is_live) for it in set(repository.marks()) ^ kept} == {
        (own, False),
        (other, True),
    }
    for now_s in (0, 2 * LIVE_S):
        mark_writer.renew(False, now_s)
    assert sorted(it.revision for it in repository.marks() if not it.is_live) == [1, 3, 6, 9]
