"""Where a backup's objects are stored: the interface, and its implementation by a directory."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, Protocol

from clientctl.backup.config import CHUNK_BYTES
from clientctl.backup.errors import BackupError, Damaged, StorageError

PARTIAL: Final = ".part"
"""The suffix of a file that is still being written."""


class Storage(Protocol):
    """All methods block, and may raise StorageError."""

    def list(self) -> Iterator[tuple[str, int]]:
        """Yield the name and size of each object."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object in chunks. Raises Damaged if it does not exist."""

    def write(self, name: str, content: IO[bytes]) -> None:
        """Store an object durably. It appears whole or not at all."""

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""


def open_storage(url: str, s3_endpoint: str | None = None) -> Storage:
    """Return the storage for a directory or s3://BUCKET/PREFIX. Raises BackupError."""
    if url.startswith("s3://"):
        try:
            from clientctl.backup.s3 import Bucket
        except ImportError:
            raise BackupError("s3:// needs boto3: pip install 'raftd[s3]'") from None
        return Bucket(url, s3_endpoint)
    if "://" in url or not url:
        raise BackupError(f"{url!r} is not a place for a backup: give a directory or s3://BUCKET/PREFIX")
    if s3_endpoint:
        raise BackupError(f"--s3-endpoint is given, but {url} is a directory: write s3://BUCKET/PREFIX")
    return Directory(Path(url))


class Directory:
    def __init__(self, path: Path) -> None:
        self._path = path

    def list(self) -> Iterator[tuple[str, int]]:
        with self._translated_errors():
            for folder in self._path.iterdir() if self._path.exists() else ():
                if folder.name[0].isdigit() and folder.is_dir():
                    for file in folder.iterdir():
                        try:
                            yield f"{folder.name}/{file.name}", file.stat().st_size
                        except FileNotFoundError:
                            continue  # renamed or deleted by an uploader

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
            if not path.parent.exists():
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                sync(self._path)
                sync(self._path.parent)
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

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(f"{error.filename or self._path}: {error.strerror}") from None


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
