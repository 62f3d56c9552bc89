"""Where a backup's objects are stored: the interface, and the choice of a directory or a bucket by URL."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, Protocol

from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.storage.directory import Directory
from raftd.shared.systems import pip_install

_REMOTE: Final = re.compile(r"[^/]*:|s3//|\\\\|\s|$|.*://", re.IGNORECASE)
"""Matches the start of a mistyped or unsupported remote location: s3:/bucket, s3:bucket, s3//bucket,
user@host:/path, \\\\host\\share."""


class Storage(Protocol):
    """A place that stores named objects: a directory or a bucket. All methods block, and may raise
    StorageError. A name has the form FOLDER/FILE."""

    parallel_reads: int
    """How many objects are worth reading at once, each in a thread."""
    keeps_deleted: bool
    """True once a deletion has turned out only to hide the object, as in a versioned bucket."""

    def list(self, folder: str = "", start: str = "") -> Iterator[tuple[str, int]]:
        """Yield the name and size of each object, or of those in one folder. Names that sort before `start`
        may be left out."""

    def exists(self, name: str) -> bool:
        """True if the object is there."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object in chunks. Raises Damaged if it does not exist."""

    def write(self, name: str, content: IO[bytes]) -> None:
        """Store an object durably. It appears whole or not at all."""

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""


def open_storage(url: str, s3_endpoint: str | None = None, *, retry_s: float = 0.0) -> Storage:
    """Return the storage for a directory or s3://BUCKET/PREFIX. Raises BackupError. A bucket retries failed
    reads for `retry_s`. An uploader leaves that at 0, because it reports each failure at once and has its own
    retries."""
    if url.startswith("s3://"):
        try:
            from clientctl.tools.backup.storage.s3 import Bucket
        except ImportError:
            raise BackupError(f"s3:// needs boto3: {pip_install('boto3')}") from None
        return Bucket(url, s3_endpoint, retry_s)
    if _REMOTE.match(url):
        raise BackupError(
            f"{url!r} is not a valid backup location: give a directory or s3://BUCKET/PREFIX (mount a "
            "remote directory first; begin a local one with / or ./)"
        )
    if url.startswith("~"):
        raise BackupError(f"the ~ in {url!r} was not expanded by a shell: give the directory's full path")
    if s3_endpoint:
        raise BackupError(f"--s3-endpoint is given, but {url} is a directory: use s3://BUCKET/PREFIX")
    return Directory(Path(url))
