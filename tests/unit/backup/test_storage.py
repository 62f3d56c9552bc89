"""A directory is used only on its volume, and backup.env only if systemd reads it as it is meant."""

import io
from unittest.mock import patch

import pytest

from clientctl.tools.backup.config import LIVE_S
from clientctl.tools.backup.errors import BackupError, StorageError
from clientctl.tools.backup.objects import TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.service_check import read_url
from clientctl.tools.backup.storage import directory, open_storage
from clientctl.tools.backup.uploader.presence import Presence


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
    one, other = Presence(repository), Presence(repository)
    for number, presence in enumerate((one, other), 1):
        presence.confirm(TimelineId(number, number), number, 1)
    one.renew(True, 0)
    with patch.object(repository, "put_mark", side_effect=StorageError), pytest.raises(StorageError):
        one.renew(True, LIVE_S)
    for seconds, live in ((2 * LIVE_S, 2), (4 * LIVE_S, 1)):
        one.renew(True, seconds)
        assert sum(it.is_live for it in repository.marks()) == live


def test_an_uploader_that_has_stopped_does_not_look_alive_again(tmp_path):
    repository = Repository(open_storage(str(tmp_path / "backup")))
    presence = Presence(repository)
    presence.confirm(TimelineId(1, 1), 1, 1)
    presence.leave()
    presence.confirm(TimelineId(1, 1), 1, 2)
    presence.renew(True, 0)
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
    ],
)
def test_an_environment_file_is_read(tmp_path, content):
    (tmp_path / "backup.env").write_bytes(content)
    assert read_url(tmp_path / "backup.env") == "/mnt/b"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("BACKUP_URL=/b".encode("utf-8-sig"), "byte-order mark"),
        ("BACKUP_URL=/b".encode("utf-16"), "is in UTF-16"),
        ("BACKUP_URL=/ü".encode("latin-1"), "line 1, is not in UTF-8"),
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
