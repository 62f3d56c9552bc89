"""Checks the permissions of files that hold keys or passwords.

Every file passes on Windows, where access control lists decide who may read it, and its mode and user id mean
nothing.
"""

import os
import stat
from pathlib import Path

from raftd.shared.systems import IS_WINDOWS


def foreign_owner(file: int) -> int | None:
    """Return the user id of an open file's owner, or None if that is this user or root."""
    owner = os.fstat(file).st_uid
    return None if IS_WINDOWS or owner in (os.geteuid(), 0) else owner


def mode_if_exposed(file: int) -> str:
    """Return the mode of an open file, such as "0644", if users other than its owner have access; otherwise
    "".

    A file owned by root may be group-readable, as with systemd's LoadCredential and as PostgreSQL allows.
    Files on a read-only file system, such as Kubernetes secrets, always pass, because their mode cannot be
    changed here.
    """
    if IS_WINDOWS:
        return ""
    status = os.fstat(file)
    mode = stat.S_IMODE(status.st_mode)
    is_open = mode & (0o037 if status.st_uid == 0 else 0o077)
    return f"{mode:04o}" if is_open and not os.fstatvfs(file).f_flag & os.ST_RDONLY else ""


def is_in_private_directory(path: Path) -> bool:
    """True if only this user and root can reach a file, whatever its own mode. Raises OSError."""
    directory = path.resolve().parent.stat()
    is_closed = directory.st_uid in (os.geteuid(), 0) and not directory.st_mode & 0o077
    return is_closed and path.stat().st_nlink == 1
