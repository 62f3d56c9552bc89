"""Systems on which only the client runs: Windows, and a Python that is too new for lmdb's wheels.

The fast start of `clientctl` imports this module, so it must stay cheap to import.
"""

import os
import sys
from collections.abc import Callable
from typing import Final
lazy import ctypes
lazy import shlex
lazy import subprocess
lazy from importlib.util import find_spec

IS_WINDOWS: Final = sys.platform == "win32"
"""Unlike a branch on `sys.platform`, a branch on this is type-checked and compiled on every system."""


def refuse_on_windows(subject: str, error: Callable[[str], BaseException]) -> None:
    """On Windows, raise `error` with one line that says that `subject` needs WSL."""
    if IS_WINDOWS:
        raise error(f"{subject} is not supported on Windows; use WSL, the Windows Subsystem for Linux")


def refuse_without_lmdb(subject: str, error: Callable[[str], BaseException]) -> None:
    """If lmdb is not installed, raise `error` with one line that says how to get it for `subject`."""
    if find_spec("lmdb") is None:
        raise error(
            f"{subject} needs lmdb, which is only installed with raftd on Python 3.15: use that version, or "
            f"install a C compiler and run: {pip_install('lmdb >= 3.1, < 4')}"
        )


def socket_error_text(number: int) -> str:
    """Return the system's description of a socket's error number."""
    if sys.platform == "win32":
        return ctypes.FormatError(number).rstrip(".")  # `os.strerror` does not know Winsock's numbers
    return os.strerror(number)


def pip_install(requirement: str) -> str:
    """Return the command that installs a package for this program. A bare `pip` may be another Python's."""
    words = [sys.executable, "-m", "pip", "install", requirement]
    return subprocess.list2cmdline(words) if IS_WINDOWS else shlex.join(words)
