"""Arranges for this process to die with its parent, then executes the given program.

`bench.clusters.process.start` runs it by path in a bare interpreter, as `parent_death.py PARENT_PID PROGRAM
ARGUMENT...`. The kernel kills the process when the thread that started it ends (prctl(2), PR_SET_PDEATHSIG,
which survives execve), so even a launcher that gets SIGKILL leaves nothing behind. This file imports nothing
from the project.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, *command = sys.argv[1:]
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        sys.exit(f"cannot tie {command[0]} to its parent: {os.strerror(ctypes.get_errno())}")
    # If the parent died before the prctl call, the signal would never come.
    if os.getppid() != int(parent):
        sys.exit(f"the parent of {command[0]} has exited")
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
