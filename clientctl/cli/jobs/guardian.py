"""Kills the running jobs if this program dies without a chance to, as by SIGKILL. Only on Linux.

An idle shell outside this program's process group waits for the end of its input. The kernel's own signal at
a parent's death would reach only a command itself, and not the programs that it has started.
"""

import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import trio

from clientctl.cli.jobs import processes

_KILL_AT_THE_END: Final = """
trap '' HUP INT QUIT TERM USR1 USR2
while read -r line; do jobs=$line; done
[ -z "$jobs" ] || exec "$0" -P -c "$1" $jobs
"""
_KILL: Final = f"import sys, {processes.__name__} as processes; processes.kill_with_descendants(sys.argv[1:])"


class Guardian:
    """Where there is no shell, it does nothing."""

    def __init__(self) -> None:
        self._shell: trio.Process | None = None

    @property
    def pids(self) -> set[int]:
        """The id of the child, if it runs."""
        return {self._shell.pid} if self._shell is not None and self._shell.poll() is None else set()

    async def start(self) -> None:
        if processes.ADOPTS_ORPHANS:
            with suppress(OSError):
                self._shell = await trio.lowlevel.open_process(
                    ["/bin/sh", "-c", _KILL_AT_THE_END, sys.executable, _KILL],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                    start_new_session=True,
                )

    def guard(self, roots: Iterable[tuple[int, int]]) -> None:
        """Replace the processes to kill with their descendants. Each is given by its id and its start."""
        if self._shell is not None and self._shell.stdin is not None:
            line = " ".join(f"{pid}:{started}" for pid, started in roots)
            with suppress(OSError):  # somebody has killed or stopped it
                # The pipe has a descriptor, which its declared type lacks.
                os.write(self._shell.stdin.fileno(), f"{line}\n".encode())  # type: ignore[attr-defined]

    async def stop(self) -> None:
        if self._shell is not None and self._shell.stdin is not None:
            self._shell.kill()
            with trio.CancelScope(shield=True):
                await self._shell.stdin.aclose()
                await self._shell.wait()
