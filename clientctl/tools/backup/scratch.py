"""Temporary directories that can hold a database."""

import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from types import TracebackType
from typing import Final

from clientctl.tools.backup.errors import is_lack_of_space
from raftd.shared.settings.units import format_size

ON_DISK: Final = "/var/tmp"
"""/tmp is in memory on Amazon Linux and Debian 13."""


class Scratch(TemporaryDirectory[str]):
    """A temporary directory. If its `with` block runs out of space, the error names the parent directory and
    the free space there."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(error)

    def close(self, error: BaseException | None) -> None:
        self.cleanup()
        if isinstance(error, OSError) and is_lack_of_space(error):
            error.filename = os.path.dirname(os.path.abspath(self.name))
            error.strerror = (
                f"temporary files need more than the {format_size(shutil.disk_usage(error.filename).free)} "
                "that are free; make room there for twice the size of the database"
            )


def scratch_directory(parent: Path | None = None) -> Scratch:
    """Create a directory in `parent`, or else in TMPDIR if that is set, or else on disk."""
    return Scratch(prefix="raftd-backup-", dir=parent or _default_parent())


def shares_volume(path: Path) -> bool:
    """True if temporary directories take their space from the volume of this path."""
    parent = _default_parent()
    # Compare sizes too, because a container's overlay or a btrfs subvolume has its own device number although
    # it shares the space.
    has_same_size = shutil.disk_usage(parent).total == shutil.disk_usage(path).total
    return has_same_size or os.stat(parent).st_dev == path.stat().st_dev


def _default_parent() -> str:
    # `gettempdir` is only the fallback, because it skips a TMPDIR that is full, and then keeps using /tmp.
    chosen = os.environ.get("TMPDIR") or ON_DISK
    return chosen if os.access(chosen, os.W_OK) else gettempdir()
