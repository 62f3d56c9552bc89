"""The demo and `bench cluster` wait while their servers have work to do."""

import os
import subprocess
import sys

import pytest
import trio

from bench.clusters import idle_timeout
from tests.support.waiting import block_until


@pytest.mark.parametrize(
    ("busy_s", "gives_up_s"), [(0, 60), (500, 560), (10_000, idle_timeout.TIMEOUT_MAX_S)]
)
async def test_only_idle_time_counts(monkeypatch, autojump_clock, busy_s, gives_up_s):
    monkeypatch.setattr(idle_timeout, "_is_any_busy", lambda _: trio.current_time() <= busy_s)
    with pytest.raises(trio.TooSlowError), idle_timeout.fail_after_idle(60):
        await trio.sleep_forever()
    assert trio.current_time() == gives_up_s


def test_a_busy_grandchild_is_noticed():
    program = "input(); exec('while not __import__(\"select\").select([0], [], [], 0)[0]: pass')"
    with subprocess.Popen(
        ["sh", "-c", '"$@"; :', "sh", sys.executable, "-c", program], stdin=subprocess.PIPE
    ) as shell:
        block_until(
            lambda: idle_timeout._read_all(shell.pid, "children") and not idle_timeout._is_any_busy(shell.pid)
        )
        shell.stdin.write(b"\n")
        shell.stdin.flush()
        block_until(lambda: idle_timeout._is_any_busy(os.getpid()))
