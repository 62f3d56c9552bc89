"""Checks the permissions of files that hold keys or passwords.

On Windows, every file passes the checks. There, access control lists decide who may read a file, and its mode
and user id mean nothing.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path
lazy import grp

from raftd.shared.systems import IS_WINDOWS


def mode_if_exposed(file: int, *, trusts_group: bool = False) -> str:
    """Return the mode of an open file, such as "0644", if users other than its owner have access; otherwise
    "".

    The file's group may have read access if `trusts_group` is set, or if root owns the file, as with
    systemd's LoadCredential; PostgreSQL has the same rule. Files on a read-only file system, such as
    Kubernetes secrets, always pass, because their mode cannot be changed here.
    """
    if IS_WINDOWS:
        return ""
    status = os.fstat(file)
    mode = stat.S_IMODE(status.st_mode)
    # 0o077 is any access by the group or by others; 0o037 lets the group read.
    is_open = mode & (0o037 if trusts_group or status.st_uid == 0 else 0o077)
    return f"{mode:04o}" if is_open and not os.fstatvfs(file).f_flag & os.ST_RDONLY else ""


def is_in_private_directory(path: Path) -> bool:
    """True if only this user and root can reach a file, whatever its own mode. Raises OSError."""
    directory = path.resolve().parent.stat()
    is_closed = directory.st_uid in (os.geteuid(), 0) and not directory.st_mode & 0o077
    # A second hard link could make the file reachable through another directory.
    return is_closed and path.stat().st_nlink == 1


def how_to_read(path: Path) -> str:
    """Return advice for a user who is not allowed to read a secret file, such as which group to join."""
    with suppress(OSError, KeyError, ImportError):  # Windows has no groups
        status = path.stat()
        if status.st_mode & stat.S_IRGRP and status.st_gid:
            group = grp.getgrgid(status.st_gid).gr_name
            return f"use sudo, or join the group {group} (sudo usermod -aG {group} $USER) and log in again"
    return "check its owner and mode"
