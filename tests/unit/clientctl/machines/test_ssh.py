"""The connection to a machine, through a stand-in for ssh. `tests/e2e/machines` has the real one."""

import ast
import os
import shlex
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from clientctl.tools.machines import system_python
from clientctl.tools.machines.raftd_python import contents, receiver
from clientctl.tools.machines.ssh import logins, modules
from clientctl.tools.machines.ssh.command import ssh_command
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import claim, inspection, removal, session
from clientctl.tools.machines.system_python.host import Refused, write_text
from tests.support.programs import LAST, environment_of, unpack_release
from tests.support.waiting import BOUND_S


@pytest.mark.parametrize(
    ("script", "words"),
    [
        ("echo Connection refused >&2; exit 255", "^Connection refused; switch it on;.*sshd is running"),
        ("echo cause >&2; echo Disconnected >&2; exit 255", "^cause; Disconnected$"),
        ("echo sudo: unable to resolve host a >&2; echo cause; exit 1", "^cause$"),
        ("echo sh: exec: python3: not found >&2; exit 127", "install python3 there"),
        ("echo sudo: sorry, you must have a tty to run sudo >&2; exit 1", "Defaults requiretty"),
        ("echo Connection timed out >&2; exit 255", "setup --ssh NAME=ADDRESS"),
        ("exec tar --list", "only accepted for renewals"),
        ("exit 0", "there did not answer; ssh exited with status 0"),
    ],
)
def test_a_failed_login_is_explained(monkeypatch, script, words):
    monkeypatch.setenv("RAFTD_SSH", f"sh -c '{script}'")
    with ssh_command() as ssh, closing(Connection(ssh, "there")) as made, pytest.raises(Refused, match=words):
        made.log_in()


@pytest.mark.parametrize("may_prompt", [False, True])
def test_a_login_that_starts_another_shell_is_explained(monkeypatch, may_prompt):
    monkeypatch.setenv("RAFTD_SSH", "sh -c 'echo Authenticated to there >&2; exec sh'")
    monkeypatch.setattr("clientctl.tools.machines.ssh.connection.LOGIN_TIMEOUT_S", 0.1)
    monkeypatch.setattr("clientctl.tools.machines.ssh.connection.SLOW_LOGIN_S", 0.05)
    with (
        ssh_command() as ssh,
        closing(Connection(ssh, "there", may_prompt=may_prompt)) as made,
        pytest.raises(Refused, match=r"^there did not answer; .*\.bashrc starts another shell"),
    ):
        made.log_in()


@pytest.mark.parametrize("may_prompt", [False, True])
def test_a_slow_login_is_explained_and_succeeds(connection, monkeypatch, tmp_path, may_prompt):
    os.mkfifo(gate := tmp_path / "gate")
    script = f'echo Authenticated to there >&2; read line < {shlex.quote(str(gate))}; exec "$@"'
    monkeypatch.setenv("RAFTD_SSH", f"sh -c {shlex.quote(script)} sh {os.environ['RAFTD_SSH']}")
    monkeypatch.setattr("clientctl.tools.machines.ssh.connection.SLOW_LOGIN_S", 0.01)
    said = []

    def open_gate(line):
        if not said:
            gate.write_text("\n")
        said.append(line)

    with ssh_command() as ssh, closing(Connection(ssh, "machine", may_prompt=may_prompt)) as made:
        made.log_in(open_gate)
        assert made.call(inspection.now)
    assert ".bashrc starts another shell" in said[0]


def test_a_call_that_fails_leaves_the_connection_usable(connection):
    with pytest.raises(Refused, match="No such file"):
        connection.call(session.run_program, argv=["/nowhere"], text="")
    with pytest.raises(Refused, match="TypeError"):
        connection.call(session.run_program)
    text = "ä\x1eraftd {}\n" * 100_000
    assert connection.call(session.run_program, argv=["cat"], text=text)["output"] == text


def test_a_lost_connection_ends_its_calls(connection):
    for _ in range(2):
        with pytest.raises(Refused, match="connection was lost"):
            connection.call(session.run_program, argv=["sh", "-c", "kill -9 $PPID"], text="")


def test_a_tunnel_carries_both_directions_and_its_end(connection):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with connection.tunnel(*address) as near, server.accept()[0] as far:
            for sender, reader in ((near, far), (far, near)):
                reader.settimeout(BOUND_S)
                sender.sendall(b"\0\n")
                assert reader.recv(2, socket.MSG_WAITALL) == b"\0\n"
            far.close()
            assert near.recv(1) == b""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(Refused, match="Connection refused"):
            connection.tunnel(*bound.getsockname())


def test_a_taken_port_is_told_from_a_free_one(connection):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        (problem,) = connection.call(inspection.listen, host="127.0.0.1", ports=[0, port])
        assert problem["text"].startswith(f"port {port} is in use by ")
        assert connection.call(inspection.probe, targets=[("127.0.0.1", port)]) == [
            {"error": "", "text": "open"}
        ]


def test_what_is_sent_to_the_systems_python_needs_only_its_standard_library():
    """Amazon Linux 2023 has Python 3.9."""
    names = modules.modules_in(system_python.__name__)
    sources = modules.sources_of(*names)
    assert sources.keys() <= {system_python.__name__, *names}
    for source in sources.values():
        ast.parse(source, feature_version=(3, 9))
        assert "from __future__" in source or " | None" not in source
    program = f"{modules.loader_of(*names)}import {', '.join(names)}"
    subprocess.run([sys.executable, "-I", "-S", "-"], input=program, text=True, check=True)


@pytest.mark.parametrize("module", [contents.__name__, receiver.__name__])
def test_what_is_sent_to_the_installed_python_takes_no_module_from_the_last_release(tmp_path, module):
    """The laptop is upgraded before the machines, and stays so when they are rolled back."""
    environment = os.environ | environment_of(last := unpack_release(LAST, tmp_path))
    program = f"{modules.loader_of(module)}import {module}\nprint(sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-"], input=program, text=True, env=environment)
    assert (module in loaded, str(last) in loaded) == (True, False)


@pytest.mark.parametrize(
    "statement",
    [
        "from sample.inner.second import VALUE",
        "from sample.inner import second; VALUE = second.VALUE",
        "import sample.inner.second; VALUE = sample.inner.second.VALUE",
        "lazy from sample.inner.second import VALUE",
        "from sample.other import VALUE",
    ],
)
def test_each_form_of_import_is_followed(tmp_path, monkeypatch, statement):
    files = {
        "__init__": "",
        "first": statement,
        "inner/__init__": "",
        "inner/second": "from sample.inner.third import VALUE",
        "inner/third": "VALUE = 7",
        "other/__init__": "VALUE = 7",
        "unused": "",
    }
    for name, text in files.items():
        write_text(tmp_path / f"sample/{name}.py", text)
    monkeypatch.setattr(modules, "_PACKAGES", ("sample",))
    monkeypatch.setattr(modules.resources, "files", lambda package: tmp_path / package)
    monkeypatch.setattr(modules, "sources_of", modules.sources_of.__wrapped__)
    program = f"{modules.loader_of('sample.first')}from sample.first import VALUE\nprint(VALUE)"
    assert "unused" not in program
    assert subprocess.check_output([sys.executable, "-I", "-"], input=program, text=True) == "7\n"


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba, for Python 3.9")
def test_what_is_sent_to_the_systems_python_runs_on_3_9(directories, tmp_path):
    create = ("micromamba", "create", "--quiet", "--yes", "--channel=conda-forge", "python=3.9")
    subprocess.run([*create, f"--prefix={tmp_path}/python"], check=True)
    (tmp_path / "bin/python3").write_text(f'#!/bin/sh\nexec {tmp_path}/python/bin/python3.9 "$@" "$ROOT"')
    with ssh_command() as ssh, closing(Connection(ssh, "machine")) as made:
        made.log_in()
        assert made.call(inspection.facts, units=[])["memory_mib"]
        assert made.call(inspection.listen, host="127.0.0.1", ports=[0]) == []
        assert made.call(claim.lock, holder="a test", wait_s=0) == ""
        made.call(claim.record, manifest="{}")
        assert made.call(claim.read, name="n1")["manifest"] == "{}"
        assert "python3" in made.call(removal.leftovers, backup="")[-1]


def test_fewer_logins_begin_at_once_than_a_jump_host_admits(monkeypatch):
    under_way, counts, batch = [], [], threading.Barrier(logins.PARALLEL_LOGINS, timeout=BOUND_S)

    def log_in(_):
        under_way.append(1)
        batch.wait()
        counts.append(len(under_way))
        under_way.pop()

    monkeypatch.setattr(logins, "Connection", lambda *_, **__: Mock(log_in=log_in, printed=[]))
    with logins.logins("", print) as made:
        made.open(Mock(ssh=str(number)) for number in range(4 * logins.PARALLEL_LOGINS))
    assert max(counts) < 10


@pytest.mark.parametrize("renews", [True, False])
async def test_a_lost_login_is_renewed_only_for_a_caller_without_state_there(directories, renews):
    machine = Mock(ssh="machine", host_keys="", hosts=["127.0.0.1"])
    with logins.logins("", print) as made, socket.create_server(("127.0.0.1", 0)) as server:
        made.open([machine])
        with pytest.raises(Refused, match="connection was lost"):
            made.to(machine).call(session.run_program, argv=["sh", "-c", "kill -9 $PPID"], text="")
        if renews:
            await (await made._tunnel(renews, *server.getsockname())).aclose()
        else:
            with pytest.raises(OSError, match="connection was lost"):
                await made._tunnel(renews, *server.getsockname())
