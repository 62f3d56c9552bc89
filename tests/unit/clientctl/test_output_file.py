"""Output files are written atomically, and anything but a regular file is never replaced."""

import errno
import os
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from clientctl.files.output_file import OutputFile, check_writable, write_output
from tests.support.fifos import reading
from tests.support.waiting import BOUND_S

CONTENT = b"new" * 100_000
"""More than a FIFO holds."""


@pytest.mark.parametrize("is_there", [True, False])
def test_a_regular_file_appears_only_when_it_is_complete(tmp_path: Path, is_there: bool) -> None:
    path = tmp_path / "file"
    if is_there:
        path.write_bytes(b"old")
    with OutputFile(path, 0o640) as output:
        output.write(b"ne")
        assert path.exists() == is_there
        assert not is_there or path.read_bytes() == b"old"
        output.write(b"w")
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"new", 0o640)
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("is_there", [True, False])
def test_a_failure_leaves_the_old_file(tmp_path: Path, is_there: bool) -> None:
    path = tmp_path / "file"
    if is_there:
        path.write_bytes(b"old")
    with suppress(ZeroDivisionError), OutputFile(path) as output:
        output.write(b"new")
        raise ZeroDivisionError
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"] * is_there


@pytest.mark.parametrize("is_there", [True, False])
def test_a_link_stays_and_its_target_is_written(tmp_path: Path, is_there: bool) -> None:
    (tmp_path / "there").mkdir()
    link, target = tmp_path / "link", tmp_path / "there" / "target"
    link.symlink_to("there/target")
    if is_there:
        target.write_bytes(b"old")
    check_writable(link)
    assert target.exists() == is_there
    write_output(link, b"new")
    assert link.is_symlink()
    assert target.read_bytes() == b"new"


@pytest.mark.parametrize("by_link", [True, False])
def test_a_fifo_is_written_into(tmp_path: Path, by_link: bool) -> None:
    fifo = path = tmp_path / "fifo"
    os.mkfifo(fifo)
    if by_link:
        path = tmp_path / "link"
        path.symlink_to(fifo)
    check_writable(path)  # which must not wait for the reader
    read = reading(fifo)
    write_output(path, CONTENT)
    assert read() == CONTENT
    assert stat.S_ISFIFO(fifo.stat().st_mode)


def test_a_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(IsADirectoryError):
        write_output(tmp_path, CONTENT)


@pytest.mark.parametrize("name", ["-", "file"])
def test_standard_output_is_appended_to(tmp_path: Path, name: str) -> None:
    """Also if it is named as the file to which the shell has directed it."""
    program = f"""
import sys
from clientctl.files.output_file import names_standard_output, write_output
print("before", flush=True)
assert names_standard_output({name!r}) and not names_standard_output("other")
write_output({name!r}, b"new")
print(" after")
"""
    with (tmp_path / "file").open("wb") as file:
        subprocess.run(
            [sys.executable, "-c", program], stdout=file, cwd=tmp_path, check=True, timeout=BOUND_S
        )
    assert (tmp_path / "file").read_bytes() == b"before\nnew after\n"


def test_two_programs_that_write_one_file_do_not_mix(tmp_path: Path) -> None:
    path = tmp_path / "file"
    first, second = OutputFile(path), OutputFile(path)
    first.open()
    first.write(b"first")
    second.open()
    second.write(b"second")
    first.write(b"first")
    with pytest.raises(OSError, match="another program"):
        first.finish()
    second.finish()
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"second"]


def test_a_bind_mounted_file_is_written_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")

    def busy(source: Path, target: Path) -> Path:
        raise OSError(errno.EBUSY, "Device or resource busy")

    monkeypatch.setattr(Path, "replace", busy)
    write_output(path, b"new")
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


def test_the_directory_is_synced_once_it_has_the_file(tmp_path, monkeypatch):
    """Otherwise a power cut may undo the rename."""
    synced = []
    monkeypatch.setattr(os, "fsync", lambda it: synced.append((os.fstat(it).st_ino, os.listdir(tmp_path))))
    with OutputFile(tmp_path / "saved") as output:
        output.write(b"content")
    assert synced[-1] == (tmp_path.stat().st_ino, ["saved"])
