"""Disks: real files and a real LMDB, whose syncs take simulated time and never reach the real disk."""

import errno
import os
import shutil
import tempfile
from collections import defaultdict
from os import pwrite
from pathlib import Path
from typing import Any, NamedTuple

from lmdb import open as open_lmdb

from raftd.store.files.directory import JOURNAL_FILE
from tests.full_stack.system import threads
from tests.full_stack.system.world import World

SYNC_S = (0.000_2, 0.003)
FAULT_CHANCE = 0.1
BLOCK_BYTES, BLOCKS, NAME_BYTES = 4096, 1 << 24, 255
SPACE = os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, *[BLOCKS] * 6, 0, NAME_BYTES))
"""Every disk is large and empty, whatever the real one is, unless it is among `Disks.full`."""
NO_SPACE = os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, BLOCKS, 0, 0, *[BLOCKS] * 3, 0, NAME_BYTES))
MAP_BYTES = 1 << 33
"""The databases of killed processes stay open, and all must have addresses."""


class _Overwritten(NamedTuple):
    offset: int
    content: bytes


class Disks:
    def __init__(self, world: World) -> None:
        self.delays_s: dict[str, float] = {}
        """By machine, how much longer a sync takes."""
        self.hung_at: dict[str, float] = {}
        """By machine, when its disk last began to hang."""
        self.full: set[str] = set()
        """The machines on which no database can commit. The journal has its blocks already."""
        self.cold: set[str] = set()
        """The machines on which reading the tables causes page faults."""
        self._faults: defaultdict[str, int] = defaultdict(int)
        self._world = world
        self._unsynced: defaultdict[int, list[_Overwritten]] = defaultdict(list)
        """By inode."""

    def hung_for_s(self, host: str) -> float:
        """Return for how long the machine's disk has certainly completed no new sync."""
        since_s = self._world.now - self.hung_at.get(host, self._world.now)
        return since_s if since_s < self.delays_s.get(host, 0.0) else 0.0

    def major_faults(self) -> int:
        """Return the running process's count. It rises seldom, so that warm and cold phases alternate."""
        process = self._world.running
        if process.host in self.cold and process.random.random() < FAULT_CHANCE:
            self._faults[process.host] += 1
        return self._faults[process.host]

    def space(self, _path: object) -> os.statvfs_result:
        """`os.statvfs`."""
        return NO_SPACE if self._world.running.host in self.full else SPACE

    def check_space(self) -> None:
        if self._world.running.host in self.full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def wait(self) -> None:
        """Sleep for the duration of a sync."""
        process = self._world.running
        threads.sleep(process.random.uniform(*SYNC_S) + self.delays_s.get(process.host, 0.0))

    def write(self, descriptor: int, data: bytes, offset: int) -> int:
        """`os.pwrite`."""
        before = os.pread(descriptor, len(data), offset).ljust(len(data), b"\0")
        self._unsynced[os.fstat(descriptor).st_ino].append(_Overwritten(offset, before))
        return pwrite(descriptor, data, offset)

    def sync(self, descriptor: int) -> None:
        """`os.fsync`."""
        inode = os.fstat(descriptor).st_ino
        self.wait()
        self._unsynced.pop(inode, None)

    def lose_power(self, directory: Path) -> None:
        """Discard the journal writes that were not synced."""
        if (journal := directory / JOURNAL_FILE).exists():
            with journal.open("r+b") as file:
                for overwritten in reversed(self._unsynced.pop(journal.stat().st_ino, [])):
                    pwrite(file.fileno(), overwritten.content, overwritten.offset)


def hand_on(directory: Path, successor: Path) -> None:
    """Give a process the files of its predecessor, whose locks nobody has released."""
    if directory.exists():
        shutil.copytree(directory, successor)


def pipe() -> tuple[int, int]:
    """`os.pipe`, with capacity for everything: its writer ends before its reader begins (`threads.Pool`)."""
    with tempfile.NamedTemporaryFile() as file:
        return os.open(file.name, os.O_RDONLY), os.open(file.name, os.O_WRONLY)


class Database:
    """`lmdb.Environment`, which says that it syncs if it was asked to."""

    def __init__(self, path: str, **options: Any) -> None:
        self._asked = {flag: options.get(flag, True) for flag in ("sync", "metasync")}
        self._real = open_lmdb(path, **options | {"sync": False, "metasync": False, "map_size": MAP_BYTES})

    def flags(self) -> dict[str, bool]:
        return self._real.flags() | self._asked

    def sync(self, _force: bool) -> None:
        """All commits count as durable."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)
