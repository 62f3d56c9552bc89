"""Every program logs its stacks when the interpreter crashes, however it was started."""

import signal
import subprocess
import sys

import pytest

CRASH_AT_EXIT = """
import atexit, os, resource, runpy, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
atexit.register(os.abort)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("command", ["clientctl", "raftd", "proxyd", "bench put"])
def test_a_crash_leaves_a_trace(command):
    argv = [sys.executable, "-E", "-c", CRASH_AT_EXIT, *command.split(), "--help"]
    ended = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert (ended.returncode, "Fatal Python error" in ended.stderr) == (-signal.SIGABRT, True)
