"""Where a backup is replayed."""

import errno
import mmap
from pathlib import Path

from clientctl.tools.backup import scratch
from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile, write_snapshot


def test_a_replay_is_on_disk_unless_a_place_was_chosen(tmp_path, monkeypatch):
    def place(parent=None):
        with scratch.scratch_directory(parent) as directory:
            return Path(directory).parent

    (disk := tmp_path / "disk").mkdir()
    monkeypatch.setattr(scratch, "ON_DISK", str(disk))
    monkeypatch.delenv("TMPDIR", raising=False)
    assert (place(), place(tmp_path)) == (disk, tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert place() != disk


def test_a_replay_works_on_a_file_system_that_maps_files_only_for_reading(tmp_path, monkeypatch):
    """Such as 9p without a cache, for a virtual machine's shared folder."""
    real = mmap.mmap

    def map_for_reading(*arguments, access=mmap.ACCESS_DEFAULT):
        if access != mmap.ACCESS_READ:
            raise OSError(errno.EINVAL, "Invalid argument")
        return real(*arguments, access=access)

    rows = [(b"%04d" % number, b"v" * 100_000) for number in range(50)]
    write_snapshot(tmp_path / "snapshot", {VERSIONS: rows})
    monkeypatch.setattr(mmap, "mmap", map_for_reading)
    with SnapshotFile(tmp_path / "snapshot") as file:
        assert list(file.take_versions()) == rows
