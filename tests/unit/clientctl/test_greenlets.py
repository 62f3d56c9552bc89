"""The blocking client in a process whose threads gevent or eventlet have replaced. Nothing else may stand
still meanwhile. Each program is a process, because patches stay."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from raftd.testing import Cluster
from tests.support.waiting import BOUND_S

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
USE = """
import threading, time
from clientctl.sync import Client
def put_after_many_turns():
    for _ in range(1000):
        time.sleep(0)  # ends this turn
    second.put("a", "1")
with Client([address]) as client, Client([address.replace("127.0.0.1", "localhost")]) as second:
    with client.watch("a") as events, client.lock("lock"):
        other = threading.Thread(target=put_after_many_turns)
        other.start()
        assert next(iter(events)).kv.value == b"1"
        other.join()
    client.save_snapshot(folder + "/backup.db")
"""
WAIT = """
from clientctl.sync import Client
with Client([address]) as client, client.watch("a") as events:
    print("ready", flush=True)
    next(iter(events))
"""


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.members[0].endpoint


@contextmanager
def running(program: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    argv = [sys.executable, "-W", "ignore", "-c", f"import sys; address, folder = sys.argv[1:]\n{program}"]
    pipe = subprocess.PIPE
    with subprocess.Popen([*argv, *map(str, arguments)], stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.sample("gevent")
@pytest.mark.parametrize("kind", PATCHES)
def test_others_run_while_the_client_waits(kind: str, endpoint: str, tmp_path: object) -> None:
    with running(PATCHES[kind] + USE, endpoint, tmp_path) as process:
        _, complaints = process.communicate(timeout=BOUND_S)
        assert process.returncode == 0, complaints


@pytest.mark.slow
def test_trio_gets_the_real_threads_even_if_imports_are_lazy(endpoint, tmp_path, monkeypatch):
    """Python 3.15 is the first to read this variable."""
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    with running(PATCHES["gevent"] + USE, endpoint, tmp_path) as process:
        _, complaints = process.communicate(timeout=BOUND_S)
        assert process.returncode == 0, complaints


@pytest.mark.slow
@pytest.mark.parametrize("kind", PATCHES)
def test_ctrl_c_ends_the_program(kind: str, endpoint: str, tmp_path: object) -> None:
    """Whichever greenlet runs gets the interrupt, so one may be lost, as without this client."""
    with running(PATCHES[kind] + WAIT, endpoint, tmp_path) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        for _ in range(BOUND_S):
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=1)
                break
        assert process.returncode


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (
            f"from clientctl.sync import Client; {PATCHES['gevent']}; Client([address])",
            "monkey patching before importing clientctl",
        ),
        (f"{PATCHES['gevent']}; from raftd.testing import Cluster; Cluster(1)", "servers need real threads"),
    ],
)
def test_what_cannot_work_is_reported_at_once(
    program: str, reason: str, endpoint: str, tmp_path: object
) -> None:
    with running(program, endpoint, tmp_path) as process:
        _, complaints = process.communicate(timeout=BOUND_S)
        assert process.returncode == 1
    assert reason in complaints.splitlines()[-1]
