"""Stores a backup's objects in a directory, which may be on a mounted volume."""

import errno
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from clientctl.files.output_file import move_into_place, sync
from clientctl.tools.backup.config import CHUNK_BYTES, FLOOR_BYTES_MAX, FLOOR_DIVISOR
from clientctl.tools.backup.errors import Damaged, StorageError, VolumeFull, is_lack_of_space
from raftd.shared.existence import file_exists
from raftd.shared.settings.units import format_size

PARTIAL: Final = ".part"
"""The suffix of a file that is still being written."""
FSTAB: Final = Path("/etc/fstab")
MOUNTS: Final = Path("/proc/self/mounts")


class Directory:
    """A `Storage` in a directory. The first write creates the directory, but not its parent.

    The directory's volume must be mounted, or the backup would go to the wrong disk. That applies to any
    volume that /etc/fstab names for the path, and to any volume on which this instance has seen the
    directory.
    """

    parallel_reads = 1
    keeps_deleted = False

    def __init__(self, path: Path) -> None:
        self.path = path
        self._volumes: set[Path] = set()

    def list(self, folder: str = "", start: str = "") -> Iterator[tuple[str, int]]:
        with self._translated_errors():
            self.check_mounted()
            folders = [folder] if folder else [name for name in _names_in(self.path) if name[0].isdigit()]
            for name in folders:
                if file_exists(self.path / name) and (self.path / name).is_dir():
                    files = (f"{name}/{file}" for file in _names_in(self.path / name))
                    yield from ((file, _size_of(self.path / file)) for file in files if file >= start)

    def exists(self, name: str) -> bool:
        with self._translated_errors():
            return file_exists(self.path / name)

    def read(self, name: str) -> Iterator[bytes]:
        with self._translated_errors():
            try:
                with (self.path / name).open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        yield chunk
            except FileNotFoundError:
                raise Damaged(name, "is missing") from None

    def write(self, name: str, content: IO[bytes]) -> None:
        path = self.path / name
        partial = path.with_name(path.name + PARTIAL)
        with self._translated_errors():
            if not file_exists(path.parent):
                self._create(path.parent)
            self._check_space(content)
            try:
                with partial.open("wb") as file:
                    os.fchmod(file.fileno(), 0o600)
                    shutil.copyfileobj(content, file, CHUNK_BYTES)
                sync(partial)
                move_into_place(partial, path)
            finally:
                partial.unlink(missing_ok=True)

    def delete(self, name: str) -> None:
        with self._translated_errors():
            (self.path / name).unlink(missing_ok=True)

    def check_mounted(self) -> None:
        """Raise StorageError if the directory's volume is absent."""
        path = Path(os.path.realpath(self.path))
        if mounted := _mount_points(MOUNTS):
            known_volumes = self._volumes | mounted | _mount_points(FSTAB)
            self._volumes = known_volumes & {path, *path.parents} - {Path("/")}
            if absent := self._volumes - mounted:
                raise StorageError(f"{self.path} belongs on {min(absent)}, which is not mounted: mount it")

    def _check_space(self, content: IO[bytes]) -> None:
        start = content.tell()
        size_bytes = content.seek(0, os.SEEK_END) - start
        content.seek(start)
        disk = shutil.disk_usage(self.path)
        missing_bytes = size_bytes + floor_bytes(disk.total) - disk.free
        if size_bytes and disk.total and missing_bytes > 0:  # some network file systems report no size
            raise VolumeFull(
                f"{self.path} needs {format_size(missing_bytes)} more free space: enlarge its volume, or "
                "delete other files there"
            )

    def _create(self, folder: Path) -> None:
        self.check_mounted()
        if not self.path.parent.is_dir():
            raise StorageError(f"{self.path.parent} is not a directory: mount its volume, or create it")
        if not file_exists(self.path):
            self.path.mkdir(exist_ok=True)
            sync(self.path.parent)
        folder.mkdir(0o700, exist_ok=True)
        sync(self.path)

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            hint = f"; a service needs ReadWritePaths={self.path}" if error.errno == errno.EROFS else ""
            kind = VolumeFull if is_lack_of_space(error) else StorageError
            raise kind(f"{error.filename or self.path}: {error.strerror}{hint}") from None


def floor_bytes(volume_bytes: int) -> int:
    """Return the free space that no object may take."""
    return min(FLOOR_BYTES_MAX, volume_bytes // FLOOR_DIVISOR)


def _names_in(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except FileNotFoundError:
        return []


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0  # list the deleted file anyway, because the listing may lack its replacement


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
