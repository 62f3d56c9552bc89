"""Temporary directories for servers whose test must not depend on the disk's latency."""

from pathlib import Path
from tempfile import TemporaryDirectory

TMPFS = Path("/dev/shm")


def memory_directory() -> TemporaryDirectory[str]:
    """Return a temporary directory on tmpfs, or on disk if the system has none."""
    return TemporaryDirectory(dir=TMPFS if TMPFS.is_dir() else None)
