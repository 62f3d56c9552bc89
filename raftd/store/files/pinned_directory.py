"""Keeps hold of a data directory, whose path may come to mean another one: a volume is mounted late, or the
directory is moved."""

import os
from pathlib import Path

from raftd.store.errors import DirectoryReplaced
from raftd.store.files.directory import prepare_directory, refused_on_error, resolve_symlink


class PinnedDirectory:
    """An open directory. `path` is its name, for messages. `files` leads to this very directory whatever
    happens to that name; on a system without /proc it is only the name."""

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
            return path == self._given  # a failing disk, which the next write fences
