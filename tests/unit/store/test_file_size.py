"""A database file that was cut short, replaced or removed: refused in one line, no SIGBUS (hazards 70,
75)."""

import os
import shutil
from pathlib import Path

import pytest

from raftd.store import Damaged, StoreRefused, verify
from raftd.store.limits import PREALLOCATE_BYTES
from tests.support.kv.directories import entry, open_member, write
from tests.unit.store.injection import needs_strace, run_injected


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    with open_member(directory) as store:
        write(store, *(entry(index, b"key%d=" % index + b"x" * 3000) for index in range(2, 100)))
    return directory


EACH = pytest.mark.parametrize("file", ["log.mdb", "log.journal", "data.mdb"])


@EACH
@pytest.mark.parametrize("lost_pages", [1, 2, 50])
def test_a_file_that_was_cut_short_is_refused(directory: Path, lost_pages: int, file: str) -> None:
    database = directory / file
    size = database.stat().st_size
    os.truncate(database, size - lost_pages * 4096)
    with pytest.raises(StoreRefused, match=f"bytes long, but was {size}: it was truncated"):
        open_member(directory)


@pytest.mark.parametrize("file", ["log.mdb", "data.mdb"])
def test_pages_that_a_disk_lost_along_with_the_noted_length_are_damage(directory: Path, file: str) -> None:
    """A disk that ignores syncs may keep LMDB's newest meta page, and lose the pages that it points to."""
    os.truncate(directory / file, 3 * 4096)
    (directory / f"{file}-size").write_bytes(b"4096")
    with pytest.raises(Damaged):
        open_member(directory)


@EACH
def test_an_empty_file_is_not_a_fresh_directory(directory: Path, file: str) -> None:
    """LMDB would initialise it again, and the member would have forgotten its vote (hazard 43)."""
    os.truncate(directory / file, 0)
    with pytest.raises(StoreRefused, match="is 0 bytes long"):
        open_member(directory)


@EACH
def test_a_removed_file_is_not_a_fresh_directory(directory: Path, file: str) -> None:
    (directory / file).unlink()
    with pytest.raises(StoreRefused, match="put the whole directory back as it was"):
        open_member(directory)
    assert not (directory / file).exists()


@EACH
def test_an_older_copy_that_is_shorter_is_refused(tmp_path: Path, directory: Path, file: str) -> None:
    """Hazard 28: what it lost may have been acknowledged."""
    copy = tmp_path / "copy"
    shutil.copy(directory / file, copy)
    with open_member(directory) as store:
        entries = [entry(index, b"key%d=" % index + b"x" * 3000) for index in range(100, 300)]
        for first in range(0, len(entries), 50):  # a larger write would skip the journal
            write(store, *entries[first : first + 50])
    shutil.copy(copy, directory / file)
    with pytest.raises(
        StoreRefused, match=r"it was truncated or replaced|put the whole directory back as it was"
    ):
        open_member(directory)


@pytest.mark.parametrize("remembered", [b"", b"garbage", b"4096"])
@EACH
def test_the_recorded_size_can_only_warn(directory: Path, remembered: bytes, file: str) -> None:
    (directory / f"{file}-size").write_bytes(remembered)
    with open_member(directory) as store:
        assert verify(store).problems == ()
    (directory / f"{file}-size").unlink()
    with open_member(directory) as store:
        assert verify(store).problems == ()


def test_the_journal_is_preallocated(tmp_path: Path) -> None:
    """A sync of a file that has become longer takes half as long again."""
    with open_member(tmp_path / "data") as store:
        write(store, entry(2))
        lengths = []
        for index in range(3, 103):
            write(store, entry(index, b"key=" + b"x" * 300))
            lengths.append((tmp_path / "data" / "log.journal").stat().st_size)
        assert len(set(lengths)) == 1
        assert lengths[0] > PREALLOCATE_BYTES


@needs_strace
def test_preallocation_without_free_space(directory: Path) -> None:
    """Hazard 64: a full disk is met by the commit that needs it. (Any other error fences: `test_fence`.)"""
    written = run_injected(directory, "log.journal", "write", "error=ENOSPC", 1, 200)
    assert written.returncode == 0, written
    assert "INJECTED" in (directory.parent / "trace").read_text()
