"""`clientctl certs extend`, and its delivery by `renew-certificates.sh`."""

import os
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
from cryptography import x509

from clientctl.main import run
from clientctl.tools.certificates import issuing
from clientctl.tools.certificates.ca import Period
from raftd.options.declarations import PEER_TLS
from raftd.shared.reasons import WarningKind
from raftd.shared.tls import reloader
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.options import CertificateFiles
from tests.support.waiting import until
from tests.unit.clientctl.machines.conftest import certificate

RENEW = Path(__file__).parents[4] / "deploy" / "renew-certificates.sh"
SSH = """#!/bin/sh
# Stands in for ssh -- DESTINATION COMMAND: each machine is a folder beside this file.
machine=$(dirname "$0")/$2
[ -d "$machine" ] && exec {renew} receive "$machine"
"""


@pytest.mark.parametrize("verb", [("extend",), ("renew", "--all")])
def test_a_renewal_includes_the_operators_keys(made: Path, verb: tuple) -> None:
    before = certificate(made / "n1/operator/client.crt")
    assert run(["certs", *verb, "--dir", str(made)]) == 0
    after = certificate(made / "n1/operator/client.crt")
    assert after.not_valid_after_utc > before.not_valid_after_utc
    assert list(after.extensions) == list(before.extensions)


@pytest.mark.parametrize(("issued", "flags", "left"), [(365, [], 365), (2, [], 30), (365, ["--days=10"], 10)])
def test_an_extension_shortens_a_certificate_only_on_request(tmp_path, issued, flags, left):
    directory = f"--dir={tmp_path}"
    assert run(["setup", directory, f"--days={issued}", "--node=n1=10.0.0.1", "--client=apiserver"]) == 0
    assert run(["certs", "extend", directory, *flags]) == 0
    for name in ("apiserver/client", "n1/server", "n1/peer", "n1/operator/client"):
        end = certificate(tmp_path / f"{name}.crt").not_valid_after_utc
        assert round((end - datetime.now(UTC)) / timedelta(days=1)) == left, name


def test_an_extension_gives_servers_of_0_3_0_the_shared_name(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(issuing, "SHARED_NAME", "n1.example.org")
        assert run(["setup", f"--dir={tmp_path}", "--node=n1=10.0.0.1"]) == 0
    for _ in range(2):
        assert run(["certs", "extend", f"--dir={tmp_path}"]) == 0
    for name, expected in ("server", ["n1.example.org", "raftd.internal"]), ("peer", []):
        extensions = certificate(tmp_path / f"n1/{name}.crt").extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert names.get_values_for_type(x509.DNSName) == expected


def test_an_extension_corrects_a_certificate_from_the_future(made, monkeypatch):
    start = datetime.now(UTC) + timedelta(days=400)
    with monkeypatch.context() as patch:
        patch.setattr(Period, "from_now", lambda days: Period(start, start + timedelta(days=days)))
        assert run(["certs", "extend", f"--dir={made}"]) == 0
    assert run(["certs", "extend", f"--dir={made}"]) == 0
    assert certificate(made / "app/client.crt").not_valid_after_utc < datetime.now(UTC) + timedelta(days=31)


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


def send(directory):
    ssh = directory.parent / "ssh"
    ssh.write_text(SSH.format(renew=RENEW))
    ssh.chmod(0o755)
    variables = {"RAFTD_SSH": str(ssh), "CLIENTCTL": str(Path(sys.executable).with_name("clientctl"))}
    return subprocess.run(
        [RENEW, "send", directory], env=os.environ | variables, capture_output=True, text=True
    )


@pytest.mark.processes
def test_a_server_without_an_address_fails_the_renewal(tmp_path):
    certs = tmp_path / "certs"
    assert run(["certs", "init", f"--dir={certs}", "--node=n1=a", "--proxy=p1=b", "--admin=alice"]) == 0
    done = send(certs)
    assert done.returncode == 1
    assert [line.split()[4] for line in done.stderr.splitlines()] == [f"{certs}/n1", f"{certs}/p1"]


@pytest.mark.processes
def test_delivery_reaches_every_machine_that_it_can(made: Path, tmp_path: Path) -> None:
    for name, host in (("n1", "10.0.0.1"), ("p1", "10.0.0.4")):
        shutil.copytree(made / name, tmp_path / f"root@{host}/tls")
        shutil.copytree(made / name / "operator", tmp_path / f"root@{host}/operator")
    n1, p1 = tmp_path / "root@10.0.0.1", tmp_path / "root@10.0.0.4"
    assert run(["certs", "renew", "--dir", str(made), "p1"]) == 0  # new keys, which were not copied
    before = (p1 / "tls/server.crt").read_bytes()
    done = send(made)
    assert (done.returncode, done.stderr.count("could not deliver")) == (1, 4)
    assert certificate(n1 / "tls/peer.crt") == certificate(made / "n1/peer.crt")
    assert certificate(n1 / "operator/client.crt") == certificate(made / "n1/operator/client.crt")
    assert "server.crt does not match" in done.stderr
    assert (p1 / "tls/server.crt").read_bytes() == before


@pytest.mark.processes
def test_a_renewal_from_an_older_directory_drops_no_revocation(made: Path, tmp_path: Path) -> None:
    copy, n1 = shutil.copytree(made, tmp_path / "copy"), tmp_path / "root@10.0.0.1"
    assert run(["setup", f"--dir={made}", "--remove=app"]) == 0
    shutil.copytree(made / "n1", n1 / "tls")
    shutil.copytree(made / "n1/operator", n1 / "operator")
    errors = send(copy).stderr
    assert "client.crl has revocations that are missing from the new list; run clientctl deliver" in errors
    assert f"could not deliver {copy}/n1" in errors
    assert (n1 / "tls/client.crl").read_bytes() == (made / "n1/client.crl").read_bytes()
    assert certificate(n1 / "tls/peer.crt") == certificate(copy / "n1/peer.crt")
    assert run(["setup", f"--dir={made}", "--remove=p1"]) == 0
    assert f"delivered {made}/n1" in send(made).stdout
    assert (n1 / "tls/client.crl").read_bytes() == (made / "n1/client.crl").read_bytes()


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
def test_a_ca_warns_half_a_year_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days_gone: int, warns: bool
) -> None:
    assert run(["certs", "init", "--dir", str(tmp_path), "--node", "n1=10.0.0.1"]) == 0
    in_use = node_certificates(tmp_path / "n1")
    later = reloader.datetime.now(reloader.UTC) + reloader.timedelta(days=days_gone)
    monkeypatch.setattr(reloader, "datetime", type("Clock", (), {"now": lambda zone: later}))
    assert in_use.warning.startswith("CA certificate") is warns
    assert (WarningKind.CA_EXPIRES in in_use.warnings.values()) is warns
