import sys
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from clientctl.main import run
from clientctl.tools.machines.apply import renewal
from clientctl.tools.machines.observe import observation
from clientctl.tools.machines.observe.preflight import Inspection
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.command import ssh_command
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.members.cluster_status import ClusterStatus

NODES = ("--node", "n1=10.0.0.1", "--node", "n2=n2.example.org,10.0.0.2", "--node", "n3=[fd00::3]")


@pytest.fixture
def made(tmp_path: Path) -> Path:
    others = ("--proxy", "p1=10.0.0.4", "--client", "app=10.0.0.5", "--backup", "s3://bucket/one")
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--days", "1", *NODES, *others]) == 0
    return tmp_path / "certs"


def certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


SSH = """#!/bin/sh
# Stands in for ssh -- DESTINATION COMMAND: each machine is a directory beside this file.
printf Welcome
ROOT=${0%/bin/ssh}/$2 PATH=${0%/ssh}:$PATH exec sh -c "$3"
"""


async def nobody_answers(_client):
    return ClusterStatus()


@pytest.fixture
def directories(tmp_path, monkeypatch):
    """Makes each SSH destination a directory in `tmp_path`. The checks, which need real machines, are left
    out."""
    programs = {
        "ssh": SSH,
        "sudo": '#!/bin/sh\nshift; exec "$@"',
        "python3": f'#!/bin/sh\nexec {sys.executable} "$@" "$ROOT"',
        "receiver": f'#!/bin/sh\nexec {sys.executable} "$@" "$ROOT"',
    }
    (tmp_path / "bin").mkdir()
    for name, text in programs.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("RAFTD_SSH", str(tmp_path / "bin/ssh"))
    monkeypatch.setattr(remote, "PYTHON", str(tmp_path / "bin/receiver"))
    monkeypatch.setattr(observation, "fetch_cluster_status", nobody_answers)
    monkeypatch.setattr(observation, "inspect", lambda *_, **__: Inspection())
    monkeypatch.setattr(renewal, "withdraw", lambda *_: None)


@pytest.fixture
def connection(directories):
    """To the machine in tmp_path/machine."""
    with ssh_command() as ssh, closing(Connection(ssh, "machine")) as made:
        made.log_in()
        yield made
