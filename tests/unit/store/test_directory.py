"""The data directory as files: permissions, owners, the lock (security checklist 14)."""

import os
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import structlog.testing

from raftd.store import Store, StoreRefused
from raftd.store.files.environment import Environment
from tests.support.kv.directories import ROOT, TABLES, child_command, open_member, open_store

NOBODY = 65534

DATABASE_FILES = (
    *("log.mdb", "log.mdb-lock", "log.mdb-size", "log.journal", "log.journal-size"),
    *("data.mdb", "data.mdb-lock", "data.mdb-size"),
)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def refusal(directory: Path) -> str:
    """The text with which this directory is refused: one line, and it names the directory."""
    with pytest.raises(StoreRefused) as info:
        open_store(directory)
    text = info.value.text
    assert "\n" not in text
    assert str(directory) in text
    return text


def test_only_the_owner_may_read(tmp_path: Path) -> None:
    directory = tmp_path / "parent" / "data"
    (tmp_path / "parent").mkdir()
    previous = os.umask(0)
    try:
        with open_member(directory):
            pass
    finally:
        os.umask(previous)
    assert mode(directory) == 0o700
    files = {path.name: mode(path) for path in directory.iterdir()}
    assert files == dict.fromkeys((*DATABASE_FILES, "LOCK"), 0o600)


def _commit_or_die(commit, outcomes, environment):
    if outcomes.pop(0) is KeyboardInterrupt:
        raise KeyboardInterrupt
    commit(environment)


@pytest.mark.interpreted
def test_an_interrupted_first_start_starts_over(tmp_path):
    """By a power loss or a kill, wherever it was: nobody has heard of the member yet."""
    commit_for_real = Environment.commit
    for commits in range(5):
        directory = tmp_path / f"data{commits}"
        outcomes = [*[mock.DEFAULT] * commits, KeyboardInterrupt]
        commit = mock.patch.object(Environment, "commit", autospec=True)
        with commit as patched, suppress(KeyboardInterrupt):
            patched.side_effect = partial(_commit_or_die, commit_for_real, outcomes)
            Store.open(directory, tables=TABLES).close()
            assert commits > 1, "the start has no commits to be cut off at"
        with open_member(directory):
            pass
        with open_member(directory) as store:
            assert store.recover().applied_index == 1


@pytest.mark.parametrize("file", ["log.mdb", "data.mdb"])
def test_files_that_a_power_loss_has_half_written(tmp_path, file):
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    (directory / file).write_bytes(bytes(5000) + b"half")
    refusal(directory)
    (directory / "FIRST-START").touch()
    with open_member(directory) as store:
        assert store.recover().applied_index == 1
    assert not (directory / "FIRST-START").exists()


@pytest.mark.parametrize("created_by", ["raftd", "somebody else"])
def test_the_names_of_new_directories_are_synced(tmp_path, created_by, monkeypatch):
    """Else a power loss takes the directory away with all that was acknowledged."""
    directory = tmp_path / "a" / "b" / "data"
    if created_by != "raftd":
        directory.mkdir(parents=True)
    synced = []
    monkeypatch.setattr("raftd.store.files.directory.sync_directory", synced.append)
    Store.open(directory, tables=TABLES, runtime=tmp_path).close()
    assert {directory, directory.parent} <= set(synced)
    if created_by == "raftd":
        assert {tmp_path, tmp_path / "a"} <= set(synced)
    synced.clear()
    Store.open(directory, tables=TABLES, runtime=tmp_path).close()
    assert synced == [], "later starts need not"


def test_permissions_that_were_opened_are_closed(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    directory.chmod(0o755)
    (directory / "data.mdb").chmod(0o644)
    with open_member(directory):
        assert mode(directory) == 0o700
        assert mode(directory / "data.mdb") == 0o600


def test_missing_parents_are_created(tmp_path: Path) -> None:
    directory = tmp_path / "var" / "lib" / "data"
    with Store.open(directory, tables=TABLES, runtime=tmp_path):
        assert mode(directory) == 0o700


def test_a_link_is_followed(tmp_path: Path) -> None:
    """For example to a larger disk. If the target is missing, no empty directory is created instead."""
    (tmp_path / "data").symlink_to("real")
    assert f"is a link to {tmp_path / 'real'}, which does not exist" in refusal(tmp_path / "data")
    assert not (tmp_path / "real").exists()
    (tmp_path / "real").mkdir()
    with open_member(tmp_path / "data"):
        assert (tmp_path / "real" / "data.mdb").exists()
    with open_member(tmp_path / "real"):
        assert mode(tmp_path / "real") == 0o700


@pytest.mark.parametrize("name", [*DATABASE_FILES, "LOCK", "FENCED"])
def test_a_symbolic_link_inside_is_refused(tmp_path: Path, name: str) -> None:
    directory, target = tmp_path / "data", tmp_path / "target"
    directory.mkdir()
    target.write_text("precious")
    (directory / name).symlink_to(target)
    assert f"{name} is not a regular file" in refusal(directory)
    assert target.read_text() == "precious"


def test_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("")
    assert "is not a directory" in refusal(tmp_path / "data")


def test_other_files_stay_and_are_named_in_the_log(tmp_path: Path) -> None:
    """It may be somebody's home, which others may read as before, but not the data."""
    directory = tmp_path / "data"
    directory.mkdir(mode=0o755)
    (directory / ".bash_logout").write_text("")
    (directory / "lost+found").mkdir()
    for _ in range(2):
        with structlog.testing.capture_logs() as log, open_member(directory):
            assert mode(directory) == 0o755
            assert mode(directory / "data.mdb") == 0o600
        assert [line["file"] for line in log] == [".bash_logout"]
    assert (directory / ".bash_logout").exists()


def test_the_directory_of_an_etcd_is_named_as_that(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    assert "contains etcd data" in refusal(tmp_path)


def test_the_root_of_a_file_system_of_its_own_is_taken(tmp_path: Path) -> None:
    (tmp_path / "data" / "lost+found").mkdir(parents=True)
    with open_store(tmp_path / "data"):
        pass


def test_a_parent_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreRefused, match="cannot use data directory "):
        Store.open(tmp_path / "file" / "data", tables=TABLES, runtime=tmp_path)


@pytest.mark.needs("root")
def test_a_foreign_owner_is_refused(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    os.chown(directory / "data.mdb", NOBODY, NOBODY)
    assert f"data.mdb belongs to user id {NOBODY}, but raftd runs as user id 0" in refusal(directory)
    os.chown(directory, NOBODY, NOBODY)
    assert f"{directory} belongs to user id {NOBODY}, but raftd runs as user id 0" in refusal(directory)


@pytest.fixture
def ordinary_user_path() -> Iterator[Path]:
    """A directory of the user that this test runs as, who is not root."""
    with tempfile.TemporaryDirectory() as name:
        if os.geteuid() != 0:
            yield Path(name)
            return
        os.chown(name, NOBODY, NOBODY)
        os.seteuid(NOBODY)
        try:
            yield Path(name)
        finally:
            os.seteuid(0)


@pytest.mark.needs("root")
@pytest.mark.parametrize(("permissions", "is_usable"), [(0o2775, True), (0o777, True), (0o755, False)])
def test_a_writable_volume_of_root_is_used(permissions: int, is_usable: bool) -> None:
    """As Kubernetes mounts one for a pod with fsGroup, and an emptyDir."""
    with tempfile.TemporaryDirectory() as name:
        volume = Path(name)
        (volume / "lost+found").mkdir()
        volume.chmod(permissions)
        os.seteuid(NOBODY)
        try:
            if not is_usable:
                assert "belongs to user id 0" in refusal(volume)
                return
            for _ in range(2):
                with open_store(volume):
                    assert (volume / "data.mdb").stat().st_mode & 0o777 == 0o600
                (volume / "data.mdb").chmod(0o660)  # the kubelet does this at each mount
        finally:
            os.seteuid(0)


@pytest.mark.parametrize("permissions", [0o000, 0o300, 0o500])
def test_a_directory_that_cannot_be_used_is_refused(ordinary_user_path: Path, permissions: int) -> None:
    directory = ordinary_user_path / "data"
    directory.mkdir()
    directory.chmod(permissions)
    assert "Permission denied" in refusal(directory)


def test_a_database_that_cannot_be_read_is_refused(ordinary_user_path: Path) -> None:
    directory = ordinary_user_path / "data"
    with open_store(directory):
        pass
    (directory / "data.mdb").chmod(0o000)
    assert "Permission denied" in refusal(directory)


def test_a_second_opening_in_one_process_is_refused(tmp_path: Path) -> None:
    """Hazard 69: it would break LMDB's own locks."""
    directory = tmp_path / "data"
    with open_store(directory):
        assert f"is in use by another raftd (process {os.getpid()})" in refusal(directory)
    with open_store(directory):
        pass


def test_a_second_process_is_refused_and_learns_which_is_the_first(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with subprocess.Popen(
        child_command(directory, "hold"), cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "open\n"
        assert f"is in use by another raftd (process {holder.pid})" in refusal(directory)
        holder.kill()
        holder.wait()
        with open_member(directory) as store:
            assert store.recover().applied_index == 1
