"""Failing and killing a child process at a system call on its database file, with strace."""

import subprocess
from pathlib import Path

import pytest

from tests.support.kv.directories import ROOT, child_command
from tests.support.waiting import BOUND_S

needs_strace = pytest.mark.needs("strace")

INJECTION_POINTS = (
    *(("log.journal", call) for call in ("pwrite64", "fdatasync")),
    *((file, call) for file in ("log.mdb", "data.mdb") for call in ("writev", "pwrite64", "fdatasync")),
)
"""File and system call. A commit is: data pages by writev or pwrite64, fdatasync, the meta page by pwrite64
on an O_DSYNC descriptor."""


def run_injected(
    directory: Path, file: str, system_call: str, what: str, nth: int | str, count: int
) -> subprocess.CompletedProcess[str]:
    """Run a child that writes `count` entries, and whose `nth` `system_call` on `file` gets `what`
    (`error=EIO`, `signal=KILL`); "3+" means from the third on.

    strace counts in each thread by itself: in a directory that exists already, only one of the writer's
    writes to it. For errors of `log.mdb` each write is followed by a commit of it.
    """
    command = "commit" if file == "log.mdb" else "write"
    strace = [
        "strace", "-f", "-qq", "-o", str(directory.parent / "trace"),
        "-P", str(directory / file),
        "-e", f"trace={system_call}",
        "-e", f"inject={system_call}:{what}:when={nth}",
    ]  # fmt: skip
    return subprocess.run(
        [*strace, *child_command(directory, command, str(count))],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
    )
