"""A directory as the page cache has it, and as a power loss may leave it (hazards 74, 76, 79).

Only a completed sync is a promise. Of the blocks written since, any may reach the disk, in any of their
versions, whole or just some sectors. A file has any length that it had since. Of the creations, renames and
removals since the sync of the directory any may last. A sector is written whole or not at all.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.e2e.torture.trace import Kind, Record

BLOCK_BYTES = 4096
SECTOR_BYTES = 512
SURVIVAL_CHANCES = (0.0, 0.1, 0.5, 0.5, 0.9, 1.0)
TEAR_CHANCES = (0.0, 0.2, 1.0)

Image = Mapping[str, bytes]
"""The content of each file of a directory."""


class Block(NamedTuple):
    offset: int
    content: bytes


class File:
    def __init__(self, content: bytes = b"") -> None:
        self.cached = bytearray(content)
        self._durable = bytearray(content)
        self._sizes = [len(content)]
        self._unsynced: list[Block] = []
        self._last_written: list[Block] = []

    def write(self, offset: int, data: bytes) -> None:
        _place(self.cached, offset, data)
        starts = range(offset - offset % BLOCK_BYTES, offset + len(data), BLOCK_BYTES)
        self._last_written = [Block(at, bytes(self.cached[at : at + BLOCK_BYTES])) for at in starts]
        self._unsynced += self._last_written
        self._sizes.append(len(self.cached))

    def truncate(self, size: int) -> None:
        if size > len(self.cached):
            self.write(len(self.cached), bytes(size - len(self.cached)))
        del self.cached[size:]
        self._sizes.append(size)

    def sync(self) -> None:
        if min(self._sizes) < len(self._durable) or len(self.cached) != len(self._durable):
            self._durable = bytearray(self.cached)
        else:
            for offset, _ in self._unsynced:
                self._durable[offset : offset + BLOCK_BYTES] = self.cached[offset : offset + BLOCK_BYTES]
        self._unsynced, self._sizes = [], [len(self.cached)]

    def sync_last_write(self) -> None:
        for offset, content in self._last_written:
            _place(self._durable, offset, content)
            self._unsynced = [block for block in self._unsynced if block.offset != offset]
            self._sizes = [max(size, offset + len(content)) for size in self._sizes]

    def after_power_loss(self, random: Random) -> bytes:
        survival, tear = random.choice(SURVIVAL_CHANCES), random.choice(TEAR_CHANCES)
        left = bytearray(self._durable)
        for offset, content in self._unsynced:
            if random.random() < survival:
                is_whole = random.random() >= tear
                for at in range(0, len(content), SECTOR_BYTES):
                    if is_whole or random.getrandbits(1):
                        _place(left, offset + at, content[at : at + SECTOR_BYTES])
        size = random.choice([len(self.cached), random.choice(self._sizes)])
        return bytes(left[:size].ljust(size, b"\0"))


class Disk:
    """Begins with an image that is durable, and follows a trace."""

    def __init__(self, image: Image) -> None:
        self._files: dict[str, File | None] = {name: File(content) for name, content in image.items()}
        self._durable_names = dict(self._files)
        self._unsynced_names: list[dict[str, File | None]] = []

    def follow(self, record: Record) -> None:
        file = self._files.get(record.name)
        match record.kind:
            case Kind.SYNC if not record.name:
                self._durable_names, self._unsynced_names = dict(self._files), []
            case Kind.CREATE if file is None:
                self._change_names({record.name: File()})
            case _ if file is None:
                return  # A file without a name does not outlive its process.
            case Kind.WRITE:
                file.write(record.offset, record.data)
            case Kind.TRUNCATE:
                file.truncate(record.offset)
            case Kind.SYNC:
                file.sync()
            case Kind.SYNC_LAST_WRITE:
                file.sync_last_write()
            case Kind.RENAME:
                self._change_names({record.name: None, record.data.decode(): file})
            case Kind.UNLINK:
                self._change_names({record.name: None})

    def cached(self) -> dict[str, bytes]:
        return {name: bytes(file.cached) for name, file in self._files.items() if file}

    def after_power_loss(self, random: Random) -> dict[str, bytes]:
        files, survival = dict(self._durable_names), random.choice(SURVIVAL_CHANCES)
        for change in self._unsynced_names:
            if random.random() < survival:
                files |= change
        return {name: file.after_power_loss(random) for name, file in files.items() if file}

    def _change_names(self, change: dict[str, File | None]) -> None:
        self._files |= change
        self._unsynced_names.append(change)


def lay_out(image: Image, directory: Path) -> None:
    """Replace a directory by one with these files."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir()
    for name, content in image.items():
        (directory / name).write_bytes(content)


def _place(content: bytearray, offset: int, data: bytes) -> None:
    content += bytes(max(0, offset - len(content)))
    content[offset : offset + len(data)] = data
