"""Small file systems that a test fills, as another program would. Mounting them needs root."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from tests.support.needs import PATH

BLOCK_BYTES = 4096
INODES = 64

FILE_SYSTEMS = (
    pytest.param("tmpfs", marks=pytest.mark.needs("root", "mount")),
    pytest.param(
        "ext4",
        marks=[pytest.mark.needs("root", "mount", "mkfs.ext4"), pytest.mark.processes],
    ),
)
"""ext4 needs a loop device, which not every machine offers."""


class Volume:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._others = path / "others"

    def leave(self, resource: str, left: int = 0) -> None:
        """Use up all "blocks" or "inodes" but this many."""
        self._others.mkdir(exist_ok=True)
        {"blocks": self._leave_blocks, "inodes": self._leave_inodes}[resource](left)

    def free(self) -> None:
        shutil.rmtree(self._others)
        self._settle()

    def _leave_blocks(self, left: int) -> None:
        self._settle()
        with (self._others / "large").open("ab") as file:
            size, step = 0, 1 << 24
            while step >= BLOCK_BYTES:
                try:
                    os.posix_fallocate(file.fileno(), size, step)
                    size += step
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2
            file.truncate(size - left * BLOCK_BYTES)
        self._settle()

    def _leave_inodes(self, left: int) -> None:
        for number in count():
            try:
                (self._others / str(number)).touch()
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                break
        for number in range(left):
            (self._others / str(number)).unlink()

    def _settle(self) -> None:
        """ext4 reuses freed blocks only after a commit of its journal."""
        descriptor = os.open(self.path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


@contextmanager
def mounted(parent: Path, kind: str, size_mib: int, inodes: int = INODES) -> Iterator[Volume]:
    """A new tmpfs, ext4, btrfs or xfs below `parent`."""
    path, image = parent / kind, parent / f"{kind}.image"
    path.mkdir()
    if kind == "tmpfs":
        _run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m,nr_inodes={inodes}", "raftd-test", path)
    else:
        with image.open("wb") as file:
            file.truncate(size_mib << 20)
        options = ("-m", 0, "-b", BLOCK_BYTES, "-N", inodes, "-E", "nodiscard") if kind == "ext4" else ()
        _run(f"mkfs.{kind}", "-q", *options, image)
        _run("mount", "-o", "loop", image, path)
    try:
        yield Volume(path)
    finally:
        _run("umount", "--lazy", path)


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True, env={"PATH": PATH})
