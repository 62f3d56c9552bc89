"""Temporary directories that can hold a database."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

ON_DISK: Final = "/var/tmp"
"""/tmp is in memory on Amazon Linux and Debian 13."""


def scratch_directory(parent: Path | None = None) -> TemporaryDirectory[str]:
    """Create a directory in `parent`, or else in TMPDIR if that is set, or else on disk."""
    is_chosen = parent is not None or os.environ.get("TMPDIR") or not os.access(ON_DISK, os.W_OK)
    return TemporaryDirectory(prefix="raftd-backup-", dir=parent if is_chosen else ON_DISK)
