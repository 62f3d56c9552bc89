"""Every Python program of the manual runs twice in a row against one cluster, and has no `Any` for mypy."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from raftd.testing import Cluster
from tests.repository.manual.programs import FOLLOWER, PROGRAMS, ROOT, SERVICE, WORKER
from tests.support.tls.client_ports import MASTERS, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S, block_until

TLS_ENDPOINT = "https://10.0.1.10:5379"


PRINTS = {
    "README_1": ["b'hello again'\n"] * 2,
    "concepts_1": ["start over from b'white'\na write needs 1 of 1 members\n"] * 2,
    "python_1": ["b'1'\n{b'a': b'1'}\n.*b'jobs/1'\n"] * 2,
    "python_2": ["None\n"] * 2,
    "python_4": [""] * 2,
    "stubs_1": [r"b'hello'\nleader \d+\n"] * 2,
    "recipes_1": [""] * 2,
    "recipes_2": ["fencing token 2\n", "fencing token 4\n"],
    "recipes_3": ["one of at most three: True\n"] * 2,
    "recipes_4": ["None\n"] * 2,
    "recipes_5": ["stored: True\n"] * 2,
    "recipes_6": ["log level info\nnow {b'config/level': b'info'}\n"] * 2,
    "recipes_7": ["{b'services/web/host-1': b'10.0.0.1:80'}\n"] * 2,
    "recipes_8": ["1\n", "2\n"],
    "recipes_9": ["allowed: True\n"] * 2,
    "recipes_11": ["b'to ann' 0 1\n"] * 2,
    "recipes_12": ["1\n"] * 2,
}
"""Patterns for the output of the first and the second run."""
WITH_TLS = "python_3"


def test_every_program_is_run():
    assert {*PRINTS, WITH_TLS, WORKER, SERVICE, FOLLOWER} == set(PROGRAMS)


@pytest.mark.parametrize("name", PRINTS)
@pytest.mark.slow
def test_a_program_runs_twice(name, capsys, monkeypatch, tmp_path):
    with Cluster() as cluster:
        (tmp_path / "clientctl.toml").write_text(f'endpoints = "{cluster.endpoint}"\n')
        monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(tmp_path / "clientctl.toml"))
        for expected in PRINTS[name]:
            names = {"ENDPOINTS": cluster.endpoints}
            exec(compile(PROGRAMS[name].replace("127.0.0.1:2379", cluster.endpoint), name, "exec"), names)
            for test in (it for called, it in names.items() if called.startswith("test_")):
                with Cluster(3 if "etcd_cluster" in test.__annotations__ else 1) as its_own:
                    test(its_own)
            assert re.fullmatch(expected, capsys.readouterr().out, re.DOTALL)


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [True, False])
def test_the_worker_finishes_its_job_on_sigterm(tmp_path, is_busy):
    # Its work lasts until it reads a line.
    program = (
        PROGRAMS[WORKER].replace("  # the real work", "; input()").replace("concurrency=4", "concurrency=1")
    )
    with Cluster() as cluster:
        (tmp_path / "clientctl.toml").write_text(f'endpoints = "{cluster.endpoint}"\n')
        settings = os.environ | {"CLIENTCTL_CONFIG_FILE": str(tmp_path / "clientctl.toml")}
        client = cluster.client(timeout=BOUND_S)
        queue = client.queue("queues/mail")
        ids = [queue.put(value) for value in ("first", "second")[: 1 + is_busy]]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        with subprocess.Popen([sys.executable, "-c", program], env=settings, **pipes) as worker:
            try:
                assert worker.stdout.readline() == b"sending b'first'\n"
                if not is_busy:
                    worker.stdin.write(b"\n")
                    block_until(lambda: not queue.length())
                worker.terminate()
                assert worker.communicate(b"\n", timeout=BOUND_S)[0] == b""
            finally:
                worker.kill()
        assert (worker.returncode, queue.length()) == (0, is_busy)
        assert list(client.get_dict("sent/")) == [f"sent/{ids[0]}".encode()]


async def test_the_program_with_tls_runs_twice(monkeypatch, tmp_path):
    printed = []  # the servers log to standard output
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue("client", MASTERS)
    async with serving("proxyd", made) as port:
        files, app = port.tls("client"), tmp_path / "app"
        app.mkdir()
        for file, name in (
            (files.cacert, "server-ca.crt"),
            (files.cert, "client.crt"),
            (files.key, "client.key"),
        ):
            shutil.copy(file, app / name)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("PASSWORD", "secret")
        for _ in range(2):
            program = PROGRAMS[WITH_TLS].replace(TLS_ENDPOINT, f"https://{port.address}")
            await trio.to_thread.run_sync(exec, program, {"print": printed.append})
    assert printed == [None] * 2


@pytest.mark.slow
def test_no_program_has_an_any(tmp_path: Path):
    # The reader generates `stubs` from the same files as the package `proto`.
    follower = PROGRAMS[FOLLOWER].replace("from stubs import", "from proto import")
    for name, program in (PROGRAMS | {FOLLOWER: follower}).items():
        settings = "# mypy: allow-any-expr\n" * (name == SERVICE)  # FastAPI's own types have `Any`
        (tmp_path / f"{name}.py").write_text(f"{settings}ENDPOINTS: list[str] = []\n{program}")
    (tmp_path / "typo.py").write_text("from clientctl import Cleint\n")
    flags = ["--strict", "--disallow-any-expr", "--follow-imports=silent", "--config-file="]
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *flags, *(it.name for it in tmp_path.glob("*.py"))],
        cwd=tmp_path,
        env=os.environ | {"MYPYPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
    )
    assert re.findall(r"^(\w+)\.py:\d+: error", done.stdout, re.MULTILINE) == ["typo"], done.stdout
