"""`clientctl setup`, `certs extend`, and their delivery by `renew-certificates.sh`."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import trio
from cryptography import x509

from clientctl.main import run
from proxyd.options import ProxyConfiguration
from raftd.options import PEER_TLS, NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.tls import reloader
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.options import CertificateFiles
from tests.node.serving import until

RENEW = Path(__file__).parents[2] / "deploy" / "renew-certificates.sh"
NODES = ("--node", "n1=10.0.0.1", "--node", "n2=n2.example.org,10.0.0.2", "--node", "n3=[fd00::3]")
SSH = """#!/bin/sh
# Stands in for ssh -- DESTINATION COMMAND: each machine is a folder beside this file.
machine=$(dirname "$0")/$2
[ -d "$machine" ] && exec {renew} receive "$machine"
"""


@pytest.fixture
def made(tmp_path: Path) -> Path:
    others = ("--proxy", "p1=10.0.0.4", "--client", "app=10.0.0.5", "--backup", "s3://bucket/one")
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--days", "1", *NODES, *others]) == 0
    return tmp_path / "certs"


def certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


@pytest.mark.parametrize("days", ["7", "9999"])
def test_setup_states_the_lifetime_that_the_authorities_allow(tmp_path, capfd, days):
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--days", days, *NODES]) == 0
    issued = certificate(tmp_path / "certs/n1/server.crt")
    lifetime = issued.not_valid_after_utc - issued.not_valid_before_utc
    assert f"Certificates last {lifetime.days} days" in "".join(capfd.readouterr())


def test_each_server_accepts_its_configuration(made: Path) -> None:
    for name in ("n1", "n2", "n3"):
        flags = ["--config-file", str(made / name / f"{name}.toml"), "--name", name]
        node = load(NodeConfiguration, "raftd", "0", "", flags, {})
        assert node.members["n3"] == "https://[fd00::3]:2380"
        assert node.retention is not None
        assert all((made / name / it.name).exists() for it in node.peer_certificates.all)
    proxy = load(ProxyConfiguration, "proxyd", "0", "", ["--config-file", str(made / "p1/proxyd.toml")], {})
    assert proxy.addresses == ("10.0.0.1:2379", "n2.example.org:2379", "[fd00::3]:2379")
    assert [it.parent.name for it in made.glob("*/backup.env")] == ["p1"]
    assert (made / "p1" / "backup.env").stat().st_mode & 0o077 == 0
    assert tomllib.loads((made / "app/clientctl.toml").read_text())["endpoints"] == "https://10.0.0.4:5379"
    assert sorted(it.parent.name for it in made.glob("*/operator")) == ["n1", "n2", "n3", "p1"]


@pytest.mark.parametrize(
    "flags",
    [
        ("--proxy", "p1=10.0.0.4"),
        ("--node", "n1"),
        ("--node", "n1=10.0.0.1:2379"),
        ("--node", "root=10.0.0.1"),
        ("--node", "a b=10.0.0.1"),
        ("--node", 'n1=a"b'),
        ("--node", "n1=10.0.0.1", "--node", "n1=10.0.0.2"),
        ("--node", "n1=10.0.0.1", "--proxy", "p1=10.0.0.1"),
        ("--node", "n1=10.0.0.1", "--backup", "a\nb"),
        ("--node", "n1=10.0.0.1", "--backup", "ftp://host/path"),
        ("--node", "n1=10.0.0.1", "--backup", "relative"),
        ("--node", "n1=10.0.0.1", "--backup", "/home/ann/backup"),
        ("--node", "n1=10.0.0.1", "--backup", "/var/tmp"),
        ("--node", "n1=10.0.0.311"),
    ],
)
def test_a_bad_plan_writes_nothing(tmp_path: Path, flags: tuple, capsys: pytest.CaptureFixture) -> None:
    assert run(["setup", "--dir", str(tmp_path / "certs"), *flags]) == 3
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert not (tmp_path / "certs").exists()


@pytest.mark.parametrize("verb", [("extend",), ("renew", "--all")])
def test_a_renewal_refreshes_the_operators_copies(made: Path, verb: tuple) -> None:
    before = (made / "n1/operator/client.crt").read_bytes()
    assert run(["certs", *verb, "--dir", str(made)]) == 0
    assert before != (made / "n1/operator/client.crt").read_bytes() == (made / "root/client.crt").read_bytes()


def test_a_revocation_covers_extensions_made_elsewhere(made: Path, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    for part in ("authorities", "app"):
        shutil.copytree(made / part, elsewhere / part)
    assert run(["certs", "extend", "--dir", str(elsewhere), str(elsewhere / "app")]) == 0
    old, new = (certificate(it / "app/client.crt") for it in (made, elsewhere))
    assert new.not_valid_after_utc > old.not_valid_after_utc
    assert (new.public_key(), list(new.extensions)) == (old.public_key(), list(old.extensions))
    assert run(["certs", "revoke", "--dir", str(made), "app"]) == 0
    listed = x509.load_pem_x509_crl((made / "n1/client.crl").read_bytes())
    assert listed.get_revoked_certificate_by_serial_number(new.serial_number) is not None
    assert run(["certs", "extend", "--dir", str(made)]) == 0
    assert certificate(made / "app/client.crt") == old


def test_a_foreign_certificate_is_not_extended(made: Path, tmp_path: Path) -> None:
    assert run(["certs", "init", "--dir", str(tmp_path / "other"), "--admin", "eve"]) == 0
    assert run(["certs", "extend", "--dir", str(made), str(tmp_path / "other/eve")]) == 3


@pytest.mark.processes
def test_delivery_reaches_every_machine_that_it_can(made: Path, tmp_path: Path) -> None:
    for name, host in (("n1", "10.0.0.1"), ("p1", "10.0.0.4")):
        shutil.copytree(made / name, tmp_path / f"root@{host}/tls")
        shutil.copytree(made / name / "operator", tmp_path / f"root@{host}/operator")
    n1, p1 = tmp_path / "root@10.0.0.1", tmp_path / "root@10.0.0.4"
    assert run(["certs", "renew", "--dir", str(made), "p1"]) == 0  # new keys, which were not copied
    before = (p1 / "tls/server.crt").read_bytes()
    ssh = tmp_path / "ssh"
    ssh.write_text(SSH.format(renew=RENEW))
    ssh.chmod(0o755)
    variables = {"RAFTD_SSH": str(ssh), "CLIENTCTL": str(Path(sys.executable).with_name("clientctl"))}
    done = subprocess.run([RENEW, "send", made], env=os.environ | variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("could not deliver")) == (1, 4)
    assert certificate(n1 / "tls/peer.crt") == certificate(made / "n1/peer.crt")
    assert certificate(n1 / "operator/client.crt") == certificate(made / "root/client.crt")
    assert "server.crt is not for" in done.stderr
    assert (p1 / "tls/server.crt").read_bytes() == before


def node_certificates(folder: Path) -> reloader.Certificates:
    files = CertificateFiles(
        folder / "peer.crt", folder / "peer.key", folder / "peer-ca.crt", None, flags=PEER_TLS
    )
    return reloader.Certificates(files, [Usage.SERVING], lambda _: "")


async def test_a_swapped_link_is_picked_up(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Kubernetes mounts a secret: each file is a link through one link to a directory."""
    monkeypatch.setattr(reloader, "CERTIFICATES_POLL_S", 0.01)
    shutil.copytree(made / "n1", tmp_path / "first")
    (tmp_path / "..data").symlink_to("first")
    for name in ("peer.crt", "peer.key", "peer-ca.crt"):
        (tmp_path / name).symlink_to(f"..data/{name}")
    in_use = node_certificates(tmp_path)
    assert run(["certs", "renew", "--dir", str(made), "n1"]) == 0
    (tmp_path / "next").symlink_to(made / "n1")
    (tmp_path / "next").rename(tmp_path / "..data")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(in_use.run)
        await until(lambda: in_use.material.serial[1] == certificate(made / "n1/peer.crt").serial_number)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("days_gone", "warns"), [(1640, False), (1650, True)])
def test_an_authority_warns_half_a_year_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days_gone: int, warns: bool
) -> None:
    assert run(["certs", "init", "--dir", str(tmp_path), "--node", "n1=10.0.0.1"]) == 0
    in_use = node_certificates(tmp_path / "n1")
    later = reloader.datetime.now(reloader.UTC) + reloader.timedelta(days=days_gone)
    monkeypatch.setattr(reloader, "datetime", type("Clock", (), {"now": lambda zone: later}))
    assert in_use.warning.startswith("authority") is warns
