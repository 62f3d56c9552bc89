"""What sets Windows apart: only the client runs there, and everything else refers its user to WSL.

The fast start of `clientctl` imports this module, so it must stay cheap to import.
"""

import os
import sys
from collections.abc import Callable
from typing import Final

IS_WINDOWS: Final = sys.platform == "win32"
"""Unlike a branch on `sys.platform`, a branch on this is type-checked and compiled on every system."""


def refuse_on_windows(subject: str, error: Callable[[str], BaseException]) -> None:
    """On Windows, raise `error` with one line that says that `subject` needs WSL."""
    if IS_WINDOWS:
        raise error(f"{subject} is not supported on Windows; use WSL, the Windows Subsystem for Linux")


def socket_error_text(number: int) -> str:
    """Return the system's description of a socket's error number."""
    if sys.platform == "win32":
        import ctypes

        return ctypes.FormatError(number).rstrip(".")  # `os.strerror` does not know Winsock's numbers
    return os.strerror(number)
