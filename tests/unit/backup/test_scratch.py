"""Where a backup is replayed."""

from pathlib import Path

from clientctl.tools.backup import scratch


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
