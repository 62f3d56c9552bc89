"""Time slices follow the load, and nothing else about how a process is scheduled changes."""

import subprocess
import sys

import pytest
import trio

from raftd.serving.process import scheduling
from raftd.shared.limits import CHECK_S

PROGRAM = """
import os
from raftd.serving.process.scheduling import SHORT_SLICE_NS, set_time_slices

os.sched_setscheduler(0, os.{policy}, os.sched_param(0))
before = os.nice(3)
set_time_slices(SHORT_SLICE_NS)
assert (os.nice(0), os.sched_getscheduler(0)) == (before, os.{policy})
"""


@pytest.mark.parametrize("policy", ["SCHED_OTHER", "SCHED_BATCH"])
def test_the_operators_niceness_and_policy_are_kept(policy):
    subprocess.run([sys.executable, "-c", PROGRAM.format(policy=policy)], check=True)


async def test_slices_are_short_only_while_the_load_is_light(autojump_clock, monkeypatch):
    used_s, changes = 0.0, []
    monkeypatch.setattr(scheduling.time, "process_time", lambda: used_s)
    monkeypatch.setattr(scheduling, "set_time_slices", changes.append)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scheduling.adapt_time_slices)
        await trio.sleep(CHECK_S / 2)
        for cores in (0.1, 0.2, 0.9, 0.5, 0):
            used_s += cores * CHECK_S
            await trio.sleep(CHECK_S)
        nursery.cancel_scope.cancel()
    assert changes == [scheduling.SHORT_SLICE_NS, scheduling.DEFAULT_SLICE, scheduling.SHORT_SLICE_NS]
