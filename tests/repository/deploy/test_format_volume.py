"""deploy/ec2/format-volume.sh on image files: only an empty volume is formatted."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from tests.repository.deploy.stack import DEPLOY
from tests.support.needs import PATH

KIB, MIB, GIB = 2**10, 2**20, 2**30
SIZE = 4 * GIB
"""Size of the sparse image: large enough that not all of it is checked."""
SCRIPT = str(DEPLOY / "ec2" / "format-volume.sh")

pytestmark = pytest.mark.needs("mkfs.ext4", "blkid")


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    environ = {**os.environ, "PATH": PATH}
    return subprocess.run(["env", *command], env=environ, capture_output=True, text=True, check=False)


def format_volume(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return run(SCRIPT, *arguments)


def tool(*command: str | Path) -> str:
    done = run(*command)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    image = tmp_path / "volume"
    with image.open("wb") as file:
        file.truncate(SIZE)
    return image


def write(volume: Path, offset: int, data: bytes) -> None:
    with volume.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def assert_refused(volume: Path, *flags: str) -> None:
    before = volume.stat()
    done = format_volume(volume, *flags)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "so it was not formatted" in line
    assert f"{volume} --overwrite" in line
    after = volume.stat()
    assert (after.st_mtime_ns, after.st_blocks) == (before.st_mtime_ns, before.st_blocks)


def test_an_empty_volume_is_formatted_once(volume: Path) -> None:
    assert format_volume(volume).returncode == 0
    identity = tool("blkid", "--probe", volume)
    assert 'TYPE="ext4"' in identity
    assert 'LABEL="raftd"' in identity
    assert format_volume(volume).returncode == 0
    assert tool("blkid", "--probe", volume) == identity


def test_a_damaged_file_system_is_kept_and_can_be_repaired(volume: Path, tmp_path: Path) -> None:
    """blkid exits with status 2, as it does for an empty disk."""
    tool("mkfs.ext4", "-q", "-F", volume)
    (tmp_path / "file").write_text("precious")
    tool("debugfs", "-w", "-R", f"write {tmp_path}/file file", volume)
    write(volume, 0, bytes(4 * KIB))
    assert run("blkid", "--probe", volume).returncode == 2
    assert_refused(volume)
    # Status 1: errors corrected.
    assert run("e2fsck", "-y", "-b", "32768", volume).returncode == 1
    assert format_volume(volume).returncode == 0
    assert tool("debugfs", "-R", "cat file", volume) == "precious"


@pytest.mark.parametrize(
    "offset",
    [
        pytest.param(510, id="MBR"),
        pytest.param(512, id="GPT, LVM label"),
        pytest.param(KIB, id="ext4, F2FS"),
        pytest.param(4 * KIB, id="mdadm 1.2, bcache"),
        pytest.param(16 * KIB, id="second LUKS2 header"),
        pytest.param(32 * KIB, id="ISO 9660, JFS"),
        pytest.param(64 * KIB, id="btrfs, ReiserFS, GFS2"),
        pytest.param(256 * KIB, id="ZFS label 1"),
        pytest.param(64 * MIB, id="btrfs, second superblock"),
        pytest.param(128 * MIB, id="ext4, first backup superblock"),
        pytest.param(SIZE // 4, id="XFS, second allocation group"),
        pytest.param(SIZE - 512 * KIB, id="ZFS label 2"),
        pytest.param(SIZE - 64 * KIB, id="mdadm 0.90"),
        pytest.param(SIZE - 8 * KIB, id="mdadm 1.0"),
        pytest.param(SIZE - 512, id="backup GPT, firmware RAID"),
        pytest.param(SIZE - 1, id="last byte"),
    ],
)
def test_one_byte_where_metadata_is_kept_prevents_formatting(volume: Path, offset: int) -> None:
    write(volume, offset, b"\1")
    assert_refused(volume)


def test_another_file_system_is_named(volume: Path) -> None:
    tool("mkswap", volume)
    assert "holds swap but no intact ext4" in format_volume(volume).stderr
    assert_refused(volume)


@pytest.fixture
def encrypted(volume):
    """As a new encrypted volume reads, at least where file systems keep their signatures."""
    for offset in (0, 128 * MIB, 384 * MIB, SIZE - 16 * MIB):
        write(volume, offset, random.Random(offset).randbytes(16 * MIB))
    return volume


def test_random_bytes_are_formatted_only_if_the_volume_is_new(encrypted):
    assert_refused(encrypted)
    assert format_volume(encrypted, "--new").returncode == 0
    identity = tool("blkid", "--probe", encrypted)
    assert 'TYPE="ext4"' in identity
    assert format_volume(encrypted, "--new").returncode == 0
    assert tool("blkid", "--probe", encrypted) == identity


@pytest.mark.parametrize("block_size", ["1024", "4096"])
@pytest.mark.parametrize("damaged", [(0,), (0, 8 * MIB, 128 * MIB)], ids=["primary", "first backup too"])
def test_a_damaged_file_system_is_not_taken_for_new(encrypted, block_size, damaged):
    tool("mkfs.ext4", "-q", "-F", "-b", block_size, encrypted)
    for offset in damaged:
        write(encrypted, offset, random.Random(1).randbytes(64 * KIB))
    assert_refused(encrypted, "--new")


def test_other_contents_are_not_taken_for_new(encrypted):
    tool("mkswap", encrypted)
    assert_refused(encrypted, "--new")


def test_overwrite_formats_a_volume_that_holds_data(volume: Path) -> None:
    write(volume, 64 * MIB, b"data")
    assert format_volume(volume, "--overwrite").returncode == 0
    assert 'TYPE="ext4"' in tool("blkid", "--probe", volume)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "usage: "),
        (["/nonexistent"], "/nonexistent does not exist"),
        (["/nonexistent", "--force"], "usage: "),
    ],
)
def test_wrong_usage_is_one_line(arguments: list[str], words: str) -> None:
    done = format_volume(*arguments)
    assert done.returncode in (1, 2)
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"format-volume.sh: {words}")
