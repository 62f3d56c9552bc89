"""All files name the same version of Python, and a missing module gets one line."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND_S, check=False)


def without_lmdb(program, *arguments):
    return run(sys.executable, "-c", f"import sys; sys.modules['lmdb'] = None; {program}", *arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["raftd --help", "bench --help", "clientctl snapshot restore README.md --data-dir {}"]
)
def test_without_lmdb_what_needs_it_says_so_in_one_line(command, tmp_path):
    program, *arguments = command.format(tmp_path).split()
    done = without_lmdb(f"from {program}.main import main; main()", *arguments)
    (line,) = done.stderr.splitlines()
    assert (done.returncode > 0, "needs lmdb" in line) == (True, True)


@pytest.mark.slow
def test_without_lmdb_the_client_and_the_proxy_can_be_imported():
    modules = "clientctl.sync, clientctl.aio, clientctl.cli.application, proxyd.main, raftd.testing.plugin"
    done = without_lmdb(f"import {modules}; from raftd.testing import Cluster")
    assert done.stderr.splitlines()[-1].startswith("ImportError: raftd.testing needs lmdb")
