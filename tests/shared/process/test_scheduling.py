"""Asking for short time slices changes nothing else about how a process is scheduled."""

import subprocess
import sys

import pytest

PROGRAM = """
import os
from raftd.shared.process.scheduling import request_short_slices

os.sched_setscheduler(0, os.{policy}, os.sched_param(0))
before = os.nice(3)
request_short_slices()
assert (os.nice(0), os.sched_getscheduler(0)) == (before, os.{policy})
"""


@pytest.mark.parametrize("policy", ["SCHED_OTHER", "SCHED_BATCH"])
def test_the_operators_niceness_and_policy_are_kept(policy):
    subprocess.run([sys.executable, "-c", PROGRAM.format(policy=policy)], check=True)
