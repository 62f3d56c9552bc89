"""Holds a data directory open, because its path may later lead to another directory: a volume is mounted
late, or the directory is moved."""

import os
from pathlib import Path

from raftd.store.errors import DirectoryReplaced
from raftd.store.files.directory import prepare_directory, refused_on_error, resolve_symlink


class PinnedDirectory:
    """An open directory. `path` is its name, for messages. `files` is a path that leads to this same
    directory whatever happens to that name; on a system without /proc, `files` equals `path`."""

    def __init__(self, path: Path) -> None:
        """Create the directory if needed, check it and open it. Raises `StoreRefused`."""
        self.path = resolve_symlink(path)
        prepare_directory(self.path)
        with refused_on_error(self.path):
            self._descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._given = path
        self._opened = os.fstat(self._descriptor)
        by_descriptor = Path(f"/proc/self/fd/{self._descriptor}")
        self.files = by_descriptor if self._is_at(by_descriptor) else self.path

    def check(self) -> None:
        """Raise `DirectoryReplaced` unless the path still leads to this directory."""
        if not self._is_at(self._given):
            raise DirectoryReplaced(
                f"data directory {self.path} is no longer the one that this node opened: a volume was "
                "mounted or unmounted there, or it was moved; start the node once its volume is in place"
            )

    def close(self) -> None:
        os.close(self._descriptor)

    def _is_at(self, path: Path) -> bool:
        try:
            return os.path.samestat(path.stat(), self._opened)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return False
        except OSError:
            # The disk is failing, and the next write will fence the member.
            return path == self._given
