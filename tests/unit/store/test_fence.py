"""The first storage error stops the member, and fences it until the next reboot (hazards 61-63)."""

import errno
import shutil
from pathlib import Path

import lmdb
import pytest

from raftd.store import Fenced, Logged, Store
from raftd.store.files.fence import FenceMark, boot_id, runtime_directory
from tests.support.kv.directories import TABLES, entry, open_member, open_store, writing
from tests.unit.store.injection import needs_strace, run_injected

EARLIER_BOOT = "00000000-0000-4000-8000-000000000000"


def refusal(directory: Path) -> str:
    """The one line with which a fenced directory refuses to open."""
    with pytest.raises(Fenced) as info:
        open_store(directory)
    assert "\n" not in info.value.text
    return info.value.text


@needs_strace
@pytest.mark.parametrize("error", ["EIO", "ENOSPC"])
@pytest.mark.parametrize("file", ["log.journal", "log.mdb", "data.mdb"])
def test_a_failed_sync_fences(tmp_path: Path, file: str, error: str) -> None:
    """Hazards 61 and 62: nothing is acknowledged after it. The kernel reports a failed sync to each
    descriptor of the file, so the injection continues."""
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    failed = run_injected(directory, file, "fdatasync", f"error={error}", "3+", 20)
    assert failed.returncode == 4, failed
    text = failed.stdout.splitlines()[-1]
    assert f"data directory {directory} is fenced by a storage error" in text
    assert f"marked by {directory / 'FENCED'}" in text
    assert "durable 20" not in failed.stdout
    again = refusal(directory)
    assert f"data directory {directory} is fenced after a storage error" in again
    assert "check the disk and reboot this machine, or continue without this member" in again
    assert str(directory / "FENCED") in again


@needs_strace
@pytest.mark.parametrize(("file", "error"), [("log.journal", "EIO"), ("data.mdb", "EROFS")])
def test_other_errors_of_a_write_fence(tmp_path: Path, file: str, error: str) -> None:
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    failed = run_injected(directory, file, "pwrite64", f"error={error}", 1, 20)
    assert failed.returncode == 4, failed
    refusal(directory)


@needs_strace
def test_readers_are_refused_when_lmdb_has_panicked(tmp_path: Path) -> None:
    """Hazard 62: after a failed write of the meta page LMDB fails reads as well."""
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    # The second pwrite64 of the thread is the meta page.
    failed = run_injected(directory, "data.mdb", "pwrite64", "error=EIO", 2, 1)
    assert failed.returncode == 4, failed
    assert "readers refused" in failed.stdout


def test_the_writer_reports_the_fence_last(tmp_path: Path) -> None:
    """Hazard 65: a full map is final; the jobs after it are dropped, not acknowledged."""
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    with Store.open(directory, tables=TABLES, map_size=1 << 20, runtime=tmp_path) as store:
        with writing(store) as writer:
            writer.submit(entries=[entry(2, b"small=1")])
            assert [type(report) for report in writer.next_reports()] == [Logged]
            writer.submit(entries=[entry(3, b"x" * (1 << 21))])
            (fenced,) = writer.next_reports()
            assert isinstance(fenced, Fenced)
            assert "MDB_MAP_FULL" in fenced.text
            writer.submit(entries=[entry(3, b"small=2")])
        assert writer.reports.empty()
    assert "MDB_MAP_FULL" in refusal(directory)


def test_the_mark_does_not_outlive_the_boot(tmp_path: Path) -> None:
    """After a reboot only what is on the disk is left to read (hazard 63)."""
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    mark = directory / "FENCED"
    mark.write_text(f"{boot_id()}\nerror\n")
    assert "(error)" in refusal(directory)
    mark.write_text(f"{EARLIER_BOOT}\nerror\n")
    with open_member(directory):
        assert not mark.exists()


def test_a_mark_is_one_line_whatever_the_reason(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with open_store(directory):
        pass
    assert FenceMark(directory, tmp_path).write("many\nlines " * 1000) == directory / "FENCED"
    assert "(many lines many lines" in refusal(directory)


def test_a_directory_that_takes_no_mark_is_marked_elsewhere(tmp_path: Path) -> None:
    directory, runtime = tmp_path / "data", tmp_path / "data-runtime"
    with open_store(directory):
        pass
    (directory / "FENCED").mkdir()
    mark_path = FenceMark(directory, runtime).write("error")
    (directory / "FENCED").rmdir()
    assert mark_path is not None
    assert mark_path.parent == runtime
    assert str(mark_path) in refusal(directory)
    with open_store(tmp_path / "other"):
        pass
    mark_path.write_text(f"{EARLIER_BOOT}\nerror\n")
    with open_store(directory):
        assert not mark_path.exists()


def test_the_refusal_explains_what_to_do_after_replacing_the_disk(tmp_path: Path) -> None:
    """Without a reboot. The directory may be empty because its disk is gone, so it does not start by
    itself."""
    directory, runtime = tmp_path / "data", tmp_path / "data-runtime"
    with open_store(directory):
        pass
    shutil.rmtree(directory)
    mark_path = FenceMark(directory, runtime).write("error")
    assert f"if the disk or the data were replaced, remove the marker file {mark_path}" in refusal(directory)
    mark_path.unlink()
    with open_store(directory):
        pass


def test_an_unwritable_mark_is_reported(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with open_store(directory):
        pass
    (directory / "FENCED").mkdir()
    assert FenceMark(directory, tmp_path / "absent").write("error") is None


def test_a_link_in_the_runtime_directory_is_not_followed(tmp_path: Path) -> None:
    """It may be a directory that everybody writes to."""
    directory, runtime, victim = tmp_path / "data", tmp_path / "data-runtime", tmp_path / "victim"
    with open_store(directory):
        pass
    (directory / "FENCED").mkdir()
    mark_path = FenceMark(directory, runtime).write("error")
    (directory / "FENCED").rmdir()
    assert mark_path is not None
    victim.write_text(mark_path.read_text())
    mark_path.unlink()
    mark_path.symlink_to(victim)
    with open_store(directory):
        pass
    assert victim.exists()


def test_the_runtime_directory_is_the_service_managers(tmp_path: Path) -> None:
    assert runtime_directory({"RUNTIME_DIRECTORY": "/run/raftd:/run/other"}) == Path("/run/raftd")
    assert runtime_directory({"XDG_RUNTIME_DIR": "/run/user/7"}) == Path("/run/user/7")
    assert runtime_directory({}).is_dir()


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE, errno.ENOMEM])
@pytest.mark.parametrize("is_lmdb", [False, True])
def test_a_lack_of_descriptors_or_memory_does_not_fence(tmp_path, code, is_lmdb):
    error = lmdb.Error("open", code) if is_lmdb else OSError(code, "open")
    error.code = code
    with open_member(tmp_path) as store, pytest.raises(type(error)), store.storage_errors:
        raise error
    open_store(tmp_path).close()
