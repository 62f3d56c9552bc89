"""The library and the commands work without the names that Windows lacks, against a node with TLS and users.
Everything else refers to WSL."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from clientctl.sync import Client
from tests.support.processes.cluster import lasting_cluster
from tests.support.processes.commands import patient_environment
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[3]
USE_WSL = "is not supported on Windows; use WSL"
LIBRARY = """
import asyncio, os, trio
import clientctl, clientctl.aio, clientctl.etcd3, clientctl.sync
from clientctl.tls import Tls

endpoint = os.environ["CLIENTCTL_ENDPOINTS"]
tls = Tls(*(os.environ[f"CLIENTCTL_{name}"] for name in ("CACERT", "CERT", "KEY")))
options = {"tls": tls, "user": "root", "password": "secret", "timeout": float(sys.argv[1])}
with clientctl.sync.Client([endpoint], **options) as client:
    with client.watch("library") as events, client.lock("lock"), client.election("election").campaign("me"):
        client.put("library", b"x" * 1_000_000)
        print(len(next(iter(events)).kv.value))

async def read(kind):
    async with kind([endpoint], **options) as client:
        print(len(await client.get_value("library")))

asyncio.run(read(clientctl.aio.Client))
trio.run(read, clientctl.Client)
"""


def python(program: str, *arguments: str | Path) -> list[str]:
    """Return the command that runs a program as on Windows."""
    prelude = f"import sys; sys.path.append({str(ROOT)!r}); import tests.support.like_windows"
    return [sys.executable, "-c", f"{prelude}\n{program}", *map(str, arguments)]


def clientctl(*arguments: str | Path) -> list[str]:
    return python("from clientctl.main import main; main()", *arguments)


def run(command: list[str], environment: dict[str, str] | None = None, text: str = "") -> tuple[int, str]:
    """Return the exit status, and all output."""
    ended = subprocess.run(
        command, env=environment, input=text, capture_output=True, text=True, timeout=BOUND_S, check=False
    )
    return ended.returncode, ended.stdout + ended.stderr


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables with which a command signs in at a running cluster."""
    directory = tmp_path_factory.mktemp("like_windows")
    with lasting_cluster(directory / "cluster", proxies=0, tls=True) as cluster:
        endpoint, tls = cluster.address(cluster.names[0]), cluster.record.tls
        key = Path(shutil.copy(tls.key, directory))
        key.chmod(0o666)  # the mode that Windows reports for every writable file
        variables = patient_environment() | {
            "CLIENTCTL_ENDPOINTS": endpoint,
            "CLIENTCTL_CACERT": tls.cacert,
            "CLIENTCTL_CERT": tls.cert,
            "CLIENTCTL_KEY": str(key),
        }
        for command in ("user add root:secret", "user grant-role root root", "auth enable"):
            status, output = run(clientctl(*command.split()), variables)
            assert status == 0, output
        with Client([endpoint], tls=tls, user="root", password="secret", timeout=BOUND_S) as client:
            for number in range(100):  # enough for a snapshot to have branch pages
                client.put(f"lines/{number}", "\n" * 1000)
        yield variables | {"CLIENTCTL_USER": "root:secret"}


def test_the_library(environment):
    assert run(python(LIBRARY, str(BOUND_S)), environment) == (0, "1000000\n" * 3)


def test_keys_leases_locks_and_members(environment):
    status, granted = run(clientctl("lease", "grant", "3600"), environment)
    assert status == 0, granted
    assert run(clientctl("put", "key", "value", "--lease", granted.split()[1]), environment) == (0, "OK\n")
    assert run(clientctl("txn"), environment, "\nget key\n\n\n") == (0, "SUCCESS\n\nkey\nvalue\n")
    assert run(clientctl("lock", "lock", "echo", "held"), environment) == (0, "held\n")
    status, members = run(clientctl("member", "list"), environment)
    assert status == 0
    assert environment["CLIENTCTL_ENDPOINTS"] in members


def test_a_watch_into_a_pipe_ends_at_the_event_after_its_reader_has_left(environment):
    variables = environment | {"CLIENTCTL_WATCH_KEY": "watched"}
    assert run(clientctl("put", "watched", "1"), environment) == (0, "OK\n")
    with subprocess.Popen(clientctl("watch", "--rev=1"), env=variables, stdout=subprocess.PIPE) as watch:
        try:
            assert watch.stdout.readline() == b"PUT\n"
            watch.stdout.close()
            assert run(clientctl("put", "watched", "2"), environment) == (0, "OK\n")
            assert watch.wait(BOUND_S) == 0
        finally:
            watch.kill()


def test_a_snapshot_replaces_a_file_and_can_be_restored_on_linux(environment, tmp_path):
    file = tmp_path / "snapshot.db"
    file.write_text("old")
    assert run(clientctl("snapshot", "save", file), environment) == (0, f"Snapshot saved at {file}\n")
    on_linux = [sys.executable, "-m", "clientctl", "snapshot"]
    assert run(clientctl("snapshot", "status", file)) == run([*on_linux, "status", str(file)])
    status, output = run([*on_linux, "restore", str(file), f"--data-dir={tmp_path}/data"])
    assert status == 0, output


def test_a_discarded_output_leaves_no_file(tmp_path):
    program = "from clientctl.files.output_file import check_writable; check_writable(sys.argv[1])"
    assert run(python(program, tmp_path / "file")) == (0, "")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "command",
    [
        "backup run place",
        "certs init",
        "deliver",
        "setup",
        "restore",
        "teardown",
        "snap restore file",
        "undelete key --from place",
        "--endpoints unix://socket get key",
    ],
)
def test_other_commands_refer_to_wsl(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    status, output = run(clientctl(*command.split()))
    assert (status, output.count("\n")) == (2, 1), output
    assert USE_WSL in output


@pytest.mark.parametrize("program", ["raftd", "proxyd", "bench"])
def test_other_programs_refer_to_wsl(program):
    status, output = run(python(f"from {program}.main import main; main()", "--help"))
    assert (status, output.count("\n")) == (1, 1), output
    assert output.removeprefix("raftd-").startswith(f"{program} {USE_WSL}")


@pytest.mark.parametrize("statement", ["from raftd.testing import Cluster"])
def test_other_modules_refer_to_wsl(statement):
    _, output = run(python(statement))
    assert output.splitlines()[-1].startswith("ImportError: ")
    assert USE_WSL in output.splitlines()[-1]


def test_only_the_tests_that_use_a_fixture_fail(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("test_program.py").write_text("def test_with(etcd): pass\ndef test_without(): pass\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    flags = ("-p", "raftd.testing.plugin", "-p", "no:cacheprovider")
    _, output = run(python("import pytest; pytest.main()", *flags))
    assert f"\nraftd.testing {USE_WSL}" in output
    assert "1 passed, 1 error" in output
