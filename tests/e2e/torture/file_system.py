"""A real file system on a loop device, whose power can be cut. It needs root.

A cut shuts the file system down, so that nothing more reaches its image. The next mount recovers it.
"""

import ctypes
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from random import Random

from tests.support.needs import PATH

IMAGE_BYTES = 1 << 30
PAGE_BYTES = 4096
STRIDE_PAGES = 16
FS_IOC_SHUTDOWN = 0x8004587D
WITH_JOURNAL, WITHOUT_JOURNAL = 1, 2
WRITE_AND_WAIT = 7
"""The three flags of sync_file_range."""


class Cut(Enum):
    """What still reaches the disk, beyond what was synced."""

    NOTHING = "nothing"
    JOURNAL = "the journal, which leaves files with holes"
    SOME_PAGES = "the journal and random pages, as the kernel may write them at any time"


class FileSystem:
    def __init__(self, kind: str, path: Path) -> None:
        self.path, self.image = path, path.with_suffix(".image")
        self._options = "loop,nouuid" if kind == "xfs" else "loop"

    def mount(self) -> None:
        _run("mount", "-o", self._options, self.image, self.path)

    def recover(self) -> None:
        """Mount a copy of the image. A mount namespace that was created meanwhile keeps the old file system
        alive, and mounting the same image would return that one, still shut down."""
        _run("umount", self.path)
        copy = self.image.with_suffix(".copy")
        _run("cp", "--sparse=always", self.image, copy)
        copy.replace(self.image)
        self.mount()

    def sync(self) -> None:
        _run("sync", "--file-system", self.path)

    def cut_power(self, cut: Cut, random: Random) -> None:
        if cut is Cut.SOME_PAGES:
            for file in filter(Path.is_file, sorted(self.path.rglob("*"))):
                _write_some_pages(file, random)
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            # Without the mount, this would shut down the machine's own file system.
            if not self._is_on_image(descriptor):
                raise OSError(f"{self.image} is not mounted at {self.path}")
            flag = WITHOUT_JOURNAL if cut is Cut.NOTHING else WITH_JOURNAL
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", flag))
        finally:
            os.close(descriptor)

    def _is_on_image(self, descriptor: int) -> bool:
        device = os.fstat(descriptor).st_dev
        backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
        return backing.exists() and self.image.samefile(backing.read_text().strip())


@contextmanager
def new_file_system(kind: str, path: Path) -> Iterator[FileSystem]:
    """Make an "ext4" or "xfs", and mount it at the new directory `path`."""
    made = FileSystem(kind, path)
    path.mkdir()
    with made.image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    _run(f"mkfs.{kind}", "-q", made.image)
    made.mount()
    try:
        yield made
    finally:
        if path.is_mount():
            _run("umount", "--lazy", path)
        made.image.unlink()


def _write_some_pages(path: Path, random: Random) -> None:
    write_back = ctypes.CDLL(None).sync_file_range
    write_back.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    with path.open("rb") as file:
        for offset in range(0, path.stat().st_size, STRIDE_PAGES * PAGE_BYTES):
            write_back(file.fileno(), offset, random.randint(1, STRIDE_PAGES) * PAGE_BYTES, WRITE_AND_WAIT)


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True, env={"PATH": PATH})
