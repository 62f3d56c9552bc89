"""Child processes die with their parent, and are stopped by pid."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from bench.clusters import process, programs
from tests.support.processes.commands import until_text
from tests.support.waiting import BOUND_S
from tests.unit.bench.children import SLEEP, STUBBORN

PARENT = f"""
import signal, sys
from pathlib import Path
from bench.clusters import process
child = process.start([sys.executable, "-c", {SLEEP!r}], Path(sys.argv[1]))
print(child.pid, flush=True)
signal.pause()
"""


async def until_gone(pid: int) -> None:
    with trio.fail_after(BOUND_S):
        await process.until_ended(pid)


@pytest.fixture(autouse=True)
def python_without_pidfds(monkeypatch):
    """As conda builds it."""
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


async def test_a_child_dies_with_a_parent_that_is_killed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with subprocess.Popen(
        [sys.executable, "-c", PARENT, str(log)], stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        await until_text(log, "up")
        parent.kill()
        await until_gone(child)


async def test_a_stubborn_process_is_killed_after_the_bound(tmp_path: Path) -> None:
    child = process.start([sys.executable, "-c", STUBBORN], tmp_path / "log")
    await until_text(tmp_path / "log", "up")
    assert await process.stop(child, timeout_s=0.1) == -signal.SIGKILL


async def test_a_process_that_obeys_is_not_killed(tmp_path: Path) -> None:
    child = process.start([sys.executable, "-c", SLEEP], tmp_path / "log")
    await until_text(tmp_path / "log", "up")
    assert await process.stop(child, timeout_s=BOUND_S) == -signal.SIGTERM


async def test_a_foreign_process_is_stopped_only_if_its_pid_was_not_reused(tmp_path: Path) -> None:
    argv = [sys.executable, "-c", STUBBORN]
    child = process.start(argv, tmp_path / "log")
    await until_text(tmp_path / "log", "up")
    assert not await process.stop_non_child(child.pid, ["/bin/something", "else"], timeout_s=0.1)
    assert child.poll() is None
    assert await process.stop_non_child(child.pid, argv, timeout_s=0.1)
    assert await process.wait(child) == -signal.SIGKILL
    assert not await process.stop_non_child(child.pid, argv, timeout_s=0.1)


def test_an_exit_status_is_described_in_words() -> None:
    assert process.how_it_ended(-signal.SIGKILL) == "was killed by SIGKILL"
    assert process.how_it_ended(3) == "ended with status 3"


@pytest.mark.slow
def test_programs_do_not_come_from_the_working_directory(tmp_path, monkeypatch):
    (tmp_path / "raftd.py").write_text("raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    assert subprocess.run(programs.command("raftd", "--version"), capture_output=True).returncode == 0
