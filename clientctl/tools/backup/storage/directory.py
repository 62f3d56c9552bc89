"""Stores a backup's objects in a directory, which may be on a mounted volume."""

import errno
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from clientctl.tools.backup.config import CHUNK_BYTES
from clientctl.tools.backup.errors import Damaged, StorageError
from raftd.shared.presence import is_present

PARTIAL: Final = ".part"
"""The suffix of a file that is still being written."""
FSTAB: Final = Path("/etc/fstab")
MOUNTS: Final = Path("/proc/self/mounts")


class Directory:
    """The directory is created at the first write, but its parent is not. It is refused while a volume that
    /etc/fstab names for it, or that it has been on, is not mounted: the backup would go to the wrong disk."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._volumes: set[Path] = set()

    def list(self, folder: str = "", start: str = "") -> Iterator[tuple[str, int]]:
        with self._translated_errors():
            self.check_mounted()
            for name in [folder] if folder else filter(lambda name: name[0].isdigit(), _names_in(self._path)):
                if is_present(self._path / name) and (self._path / name).is_dir():
                    files = (f"{name}/{file}" for file in _names_in(self._path / name))
                    yield from ((file, _size_of(self._path / file)) for file in files if file >= start)

    def exists(self, name: str) -> bool:
        with self._translated_errors():
            return is_present(self._path / name)

    def read(self, name: str) -> Iterator[bytes]:
        with self._translated_errors():
            try:
                with (self._path / name).open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        yield chunk
            except FileNotFoundError:
                raise Damaged(name, "is missing") from None

    def write(self, name: str, content: IO[bytes]) -> None:
        path = self._path / name
        partial = path.with_name(path.name + PARTIAL)
        with self._translated_errors():
            if not is_present(path.parent):
                self._create(path.parent)
            try:
                with partial.open("wb") as file:
                    os.fchmod(file.fileno(), 0o600)
                    shutil.copyfileobj(content, file, CHUNK_BYTES)
                sync(partial)
                partial.replace(path)
            finally:
                partial.unlink(missing_ok=True)
            sync(path.parent)

    def delete(self, name: str) -> None:
        with self._translated_errors():
            (self._path / name).unlink(missing_ok=True)

    def check_mounted(self) -> None:
        """Raise StorageError if the directory's volume is absent."""
        path = Path(os.path.realpath(self._path))
        if mounted := _mount_points(MOUNTS):
            known = self._volumes | mounted | _mount_points(FSTAB)
            self._volumes = known & {path, *path.parents} - {Path("/")}
            if absent := self._volumes - mounted:
                raise StorageError(f"{self._path} belongs on {min(absent)}, which is not mounted: mount it")

    def _create(self, folder: Path) -> None:
        self.check_mounted()
        if not self._path.parent.is_dir():
            raise StorageError(f"{self._path.parent} is not a directory: mount its volume, or create it")
        if not is_present(self._path):
            self._path.mkdir(exist_ok=True)
            sync(self._path.parent)
        folder.mkdir(0o700, exist_ok=True)
        sync(self._path)

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            hint = f"; a service needs ReadWritePaths={self._path}" if error.errno == errno.EROFS else ""
            raise StorageError(f"{error.filename or self._path}: {error.strerror}{hint}") from None


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _names_in(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except FileNotFoundError:
        return []


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0  # it is listed nevertheless, because the file that has replaced it may not be


def _mount_points(table: Path) -> set[Path]:
    """Return the second column of a table in the format of fstab(5); nothing if it cannot be read."""
    try:
        rows = [line.split() for line in table.read_bytes().splitlines()]
    except OSError:
        return set()
    escaped = (row[1] for row in rows if len(row) > 1 and not row[0].startswith(b"#"))
    points = (
        re.sub(rb"\\([0-3][0-7]{2})", lambda escape: bytes([int(escape[1], 8)]), point) for point in escaped
    )
    return {Path(os.fsdecode(point)) for point in points}
