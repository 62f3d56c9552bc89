"""Which calls --sync-delay delays."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from bench.clusters.slow_syncs import delaying_prefixes
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

TIMED = """
import os, sys, time, lmdb
environment, file = lmdb.open(sys.argv[1] + "/lmdb", lib_version=0), os.open(sys.argv[1] + "/file", 0o102)

def commit():
    with environment.begin(write=True) as transaction:
        transaction.put(b"key", os.urandom(8))

began = time.monotonic()
exec(sys.argv[2])
print(os.getpid(), time.monotonic() - began)
"""


def prefix(delay_ms):
    return delaying_prefixes(SimpleNamespace(nodes=[SimpleNamespace(name="n1")]), delay_ms)["n1"]


@pytest.mark.parametrize(
    ("calls", "syncs"), [("os.fdatasync(file); os.fsync(file)", 2), ("commit(); commit()", 4)]
)
def test_each_sync_is_delayed_and_the_pid_is_kept(tmp_path, calls, syncs):
    """LMDB's commits alternate between two meta pages."""
    argv = [*prefix(200), sys.executable, "-c", TIMED, tmp_path, calls]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as child:
        pid, took_s = child.stdout.readline().split()
    assert int(pid) == child.pid
    assert float(took_s) >= 0.2 * syncs


def test_ordinary_writes_are_not_delayed(tmp_path):
    calls = "os.pwrite(file, bytes(120), 0); os.pwrite(file, bytes(4096), 32); os.write(file, bytes(120))"
    argv = [*prefix(2000 * BOUND_S), sys.executable, "-c", TIMED, tmp_path, calls]
    subprocess.run(argv, check=True, capture_output=True, timeout=BOUND_S)


def test_another_seccomp_listener_is_named_as_the_cause():
    ended = subprocess.run([*prefix(1), *prefix(1), "true"], capture_output=True, text=True, timeout=BOUND_S)
    assert (ended.returncode, "another seccomp listener" in ended.stderr) == (1, True)
