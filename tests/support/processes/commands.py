"""Runs commands, and waits for processes and their logs."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

import trio

from bench.clusters import process
from tests.support.waiting import BOUND_S, ELECTION_TIMEOUT_MS, until


def patient_environment() -> dict[str, str]:
    """Return this process's environment, with timeouts for raftd and clientctl that a busy machine does not
    reach. Flags override them."""
    return {
        **os.environ,
        "RAFTD_ELECTION_TIMEOUT": str(ELECTION_TIMEOUT_MS),
        "CLIENTCTL_TIMEOUT": f"{BOUND_S}s",
    }


@dataclass(frozen=True)
class Ended:
    """The exit status and the output of a command."""

    status: int
    stdout: str
    stderr: str


async def run(*argv: str, stdin: bytes = b"", environ: dict[str, str] | None = None) -> Ended:
    """Run a command to its end."""
    with trio.fail_after(BOUND_S):
        done = await trio.run_process(
            argv,
            stdin=stdin,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=patient_environment() | (environ or {}),
        )
    return Ended(done.returncode, done.stdout.decode(), done.stderr.decode())


async def run_python(module: str, *arguments: str, stdin: bytes = b"") -> Ended:
    return await run(sys.executable, "-m", module, *arguments, stdin=stdin)


async def until_dead(pid: int) -> None:
    with trio.fail_after(BOUND_S):
        await process.until_ended(pid)


async def until_text(path: Path, text: str, start: int = 0) -> None:
    """Wait until `text` appears in the file at or behind position `start`."""
    file = trio.Path(path)

    async def has_text() -> bool:
        return await file.exists() and text in (await file.read_text())[start:]

    await until(has_text, lambda: f"{path} lacks {text!r}")
