"""Distinguishes a missing file from one that cannot be accessed."""

import os


def file_exists(path: str | os.PathLike[str]) -> bool:
    """Return whether a file or directory exists, and raise OSError if that cannot be determined.
    `os.path.exists` and `Path.exists` would return False in that case."""
    try:
        os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
