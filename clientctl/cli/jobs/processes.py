"""Finds the processes that a command has started.

On Linux, the command's *guardian*, the helper process that has started it, adopts any orphaned ones. On other
systems, only processes that still have a known parent are found, and on Windows none are.
"""

import os
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftd.shared.systems import IS_WINDOWS

_IS_LINUX: Final = sys.platform == "linux" and not IS_WINDOWS


class Process(NamedTuple):
    """A process of this machine. `started` is in clock ticks since the boot. `started` and `session` are 0
    except on Linux."""

    pid: int
    parent: int
    has_ended: bool
    session: int = 0
    started: int = 0


def reap_orphans(own_children: Collection[int]) -> None:
    """Collect the exit statuses of the orphans that this program gets as the first process of a container."""
    with suppress(ChildProcessError):
        while _IS_LINUX and (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
            # WNOWAIT only peeks, so that the status of our own child is left for its waiter.
            if ended.si_pid in own_children:
                return
            os.waitpid(ended.si_pid, 0)


def start_of(pid: int) -> int:
    """Return `Process.started` of a process; 0 if it has gone."""
    return process.started if _IS_LINUX and (process := _read(pid)) else 0


def all_processes() -> list[Process]:
    """Return this machine's processes. Blocks."""
    with suppress(OSError):
        if _IS_LINUX:
            return [
                process for name in os.listdir("/proc") if name.isdecimal() and (process := _read(int(name)))
            ]
        if not IS_WINDOWS:
            command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]
            listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout
            rows = map(str.split, listed.splitlines())
            return [Process(int(pid), int(parent), state.startswith("Z")) for pid, parent, state in rows]
    return []


def adopted_by(guardians: Collection[int], processes: Iterable[Process]) -> set[int]:
    """Return the children of these guardians. Daemons, which have sessions of their own, are left out."""
    if not _IS_LINUX:
        return set()
    session = os.getsid(0)
    return {
        process.pid for process in processes if process.parent in guardians and process.session == session
    }


def with_descendants(roots: Collection[int], processes: Collection[Process]) -> list[Process]:
    """Return the processes in `roots` and all their descendants, parents first."""
    tree: dict[int, Process] = {}
    generation = [process for process in processes if process.pid in roots and process.parent not in roots]
    while generation:
        tree |= {process.pid: process for process in generation}
        generation = [process for process in processes if process.parent in tree and process.pid not in tree]
    return list(tree.values())


def _read(pid: int) -> Process | None:
    try:
        # The fields follow the program's name, which may contain anything; see proc(5).
        state, parent, _, session, *rest = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError, ValueError:  # the process has ended
        return None
    return Process(pid, int(parent), state == b"Z", int(session), started=int(rest[15]))
