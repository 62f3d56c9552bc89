"""Finds the processes that a command has started.

On Linux, this program adopts those whose parents end. Elsewhere, only those are found that still have a known
parent, and on Windows none.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
lazy import ctypes

from raftd.shared.systems import IS_WINDOWS

ADOPTS_ORPHANS: Final = sys.platform == "linux" and not IS_WINDOWS
_PR_SET_CHILD_SUBREAPER: Final = 36


class Process(NamedTuple):
    """`started` is in clock ticks since the boot. It and `session` are 0 except on Linux."""

    pid: int
    parent: int
    has_ended: bool
    session: int = 0
    started: int = 0


def adopt_orphans() -> None:
    """Become the parent of the descendants that lose theirs, if the system allows that."""
    if ADOPTS_ORPHANS:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def reap_orphans(own_children: Collection[int]) -> None:
    """Collect the exit statuses of adopted processes, which would otherwise remain as zombies."""
    with suppress(ChildProcessError):
        while ADOPTS_ORPHANS and (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
            if ended.si_pid in own_children:
                return
            os.waitpid(ended.si_pid, 0)


def start_of(pid: int) -> int:
    """Return `Process.started` of a child that has not been waited for."""
    return process.started if ADOPTS_ORPHANS and (process := _read(pid)) else 0


def all_processes() -> list[Process]:
    """Return this machine's processes. Blocks."""
    with suppress(OSError):
        if ADOPTS_ORPHANS:
            return [it for name in os.listdir("/proc") if name.isdecimal() and (it := _read(int(name)))]
        if not IS_WINDOWS:
            command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]
            listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout
            rows = map(str.split, listed.splitlines())
            return [Process(int(pid), int(parent), state.startswith("Z")) for pid, parent, state in rows]
    return []


def children_since(started: int, processes: Iterable[Process]) -> set[int]:
    """Return this program's children, own or adopted, that are no older than `started`. Daemons, which have
    sessions of their own, are left out."""
    if not ADOPTS_ORPHANS:
        return set()
    ours = os.getpid(), os.getsid(0)
    return {
        process.pid
        for process in processes
        if (process.parent, process.session) == ours and process.started >= started
    }


def with_descendants(roots: Collection[int], processes: Collection[Process]) -> list[Process]:
    """Return the processes in `roots` and all their descendants, parents first."""
    found: dict[int, Process] = {}
    generation = [process for process in processes if process.pid in roots and process.parent not in roots]
    while generation:
        found |= {process.pid: process for process in generation}
        generation = [
            process for process in processes if process.parent in found and process.pid not in found
        ]
    return list(found.values())


def kill_with_descendants(roots: Collection[str]) -> None:
    """Kill the processes that are given as "PID:STARTED", and all their descendants."""
    stopped: set[int] = set()
    while True:
        everything = all_processes()
        living = {process.pid for process in everything if f"{process.pid}:{process.started}" in roots}
        found = {process.pid for process in with_descendants(living | stopped, everything)}
        if found <= stopped:
            break
        # The child of a killed process could not be found any more, whereas a stopped one starts no others.
        _signal_each(found - stopped, signal.SIGSTOP)
        stopped |= found
    _signal_each(stopped, signal.SIGKILL)


def _signal_each(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):  # it has ended, or belongs to another user
            os.kill(pid, number)


def _read(pid: int) -> Process | None:
    try:
        # The fields follow the program's name, which may contain anything; see proc(5).
        state, parent, _, session, *rest = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError, ValueError:  # it has ended
        return None
    return Process(pid, int(parent), state == b"Z", int(session), started=int(rest[15]))
