"""Tests of `clientctl certs`: the files and their modes, renewal and revocation."""

import json
import os
import stat
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from clientctl.main import run
from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.loader import Material, Usage, load
from raftd.shared.tls.options import CertificateFiles

CLUSTER = "blue cluster/1"
FILES = {
    "n1": "client-ca.crt client.crl peer-ca.crt peer.crl peer.crt peer.key server.crt server.key",
    "p1": "client-ca.crt client.crl client.crt client.key server-ca.crt server.crt server.key",
    "alice": "client.crt client.key server-ca.crt",
    "root": "client.crt client.key server-ca.crt",
}


def certs(directory: Path, subcommand: str, *arguments: str) -> int:
    return run(["certs", subcommand, "--dir", str(directory), *arguments])


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    made = tmp_path / "certs"
    holders = ("--node", "n1=10.0.0.1,n1.example.org", "--proxy", "p1=::1", "--client", "alice")
    assert certs(made, "init", "--cluster", CLUSTER, *holders, "--admin", "root") == 0
    return made


def read(folder: Path, kind: str, ca: str, usage: Usage, revoked: str = "") -> Material:
    files = CertificateFiles(
        folder / f"{kind}.crt",
        folder / f"{kind}.key",
        folder / f"{ca}-ca.crt",
        folder / revoked if revoked else None,
        ("cert-file", "key-file", "trusted-ca-file"),
    )
    return load(files, [usage], datetime.now(UTC))


def serial(folder: Path, kind: str) -> int:
    return x509.load_pem_x509_certificate((folder / f"{kind}.crt").read_bytes()).serial_number


def test_each_holder_has_what_it_needs_and_no_more(directory: Path) -> None:
    for name, files in FILES.items():
        assert sorted(it.name for it in (directory / name).iterdir()) == files.split()


def test_only_the_owner_can_read_keys_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        assert certs(tmp_path / "c", "init", "--client", "alice") == 0
    finally:
        os.umask(before)
    for path in (tmp_path / "c").rglob("*"):
        mode = stat.S_IMODE(path.stat().st_mode)
        if path.suffix == ".key" or path.name == "register.json":
            assert mode == 0o600, path
        elif path.is_dir():
            assert mode == 0o700, path
        else:
            assert mode == 0o644, path


def test_daemons_accept_the_generated_files(directory: Path) -> None:
    node = read(directory / "n1", "server", "client", Usage.SERVING, "client.crl")
    assert node.identity == Identity(CLUSTER, Role.NODE, "n1")
    for usage in Usage:
        assert read(directory / "n1", "peer", "peer", usage, "peer.crl").identity == node.identity
    proxy = read(directory / "p1", "client", "server", Usage.CALLING)
    assert proxy.identity == Identity(CLUSTER, Role.PROXY, "p1")
    lifetime = node.not_after - node.not_before
    assert 30 <= lifetime.days <= 31, "short by default"


def test_server_certificates_name_their_hosts(directory: Path) -> None:
    certificate = x509.load_pem_x509_certificate((directory / "n1" / "server.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(it) for it in names.get_values_for_type(x509.IPAddress)] == ["10.0.0.1"]
    assert names.get_values_for_type(x509.DNSName) == ["n1.example.org", "raftd.internal"]


def test_only_what_is_due_is_renewed(directory: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """A certificate is due with less than a third of its lifetime left. Renewal keeps the identity, not the
    key.
    """
    alice, node = serial(directory / "alice", "client"), serial(directory / "n1", "server")
    capfd.readouterr()
    assert certs(directory, "renew") == 0
    assert capfd.readouterr().err == "No certificate is due for renewal.\n"
    key = (directory / "alice" / "client.key").read_bytes()
    assert certs(directory, "issue", "--client", "alice", "--days", "0.001") == 0
    assert certs(directory, "renew") == 0
    assert capfd.readouterr().out.splitlines()[-1] == str(directory / "alice")
    assert serial(directory / "alice", "client") != alice
    assert (directory / "alice" / "client.key").read_bytes() != key
    assert serial(directory / "n1", "server") == node
    assert certs(directory, "renew", "n1") == 0
    assert serial(directory / "n1", "server") != node


def test_what_is_revoked_stays_so(directory: Path) -> None:
    """Even when the holder gets new certificates, and in every folder with a revocation list."""
    old = serial(directory / "alice", "client")
    assert certs(directory, "issue", "--client", "alice") == 0
    stolen = serial(directory / "alice", "client")
    assert certs(directory, "revoke", "alice") == 0
    assert certs(directory, "renew", "--all") == 0
    assert serial(directory / "alice", "client") == stolen, "revoked ones are not renewed"
    assert certs(directory, "issue", "--client", "alice") == 0
    assert certs(directory, "revoke", "root") == 0
    root = serial(directory / "root", "client")
    for folder, kind, ca in (("n1", "server", "client"), ("p1", "server", "client")):
        shown = read(directory / folder, kind, ca, Usage.SERVING, "client.crl")
        revoked = {number for _, number in shown.revocations.serials}
        assert {old, stolen, root} <= revoked
        assert serial(directory / "alice", "client") not in revoked


def test_show_has_a_header(directory: Path, capfd: pytest.CaptureFixture[str]) -> None:
    capfd.readouterr()
    assert certs(directory, "show") == 0
    header, first, *_ = capfd.readouterr().out.splitlines()
    assert header == "HOLDER, KIND, IDENTITY, EXPIRES, STATE"
    assert first.startswith("n1, server, ")
    assert first.endswith(", valid")


def test_show(directory: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert certs(directory, "revoke", "root") == 0
    capfd.readouterr()
    assert certs(directory, "show", "-w", "json") == 0
    rows = json.loads(capfd.readouterr().out)
    assert [(row["holder"], row["kind"], row["state"]) for row in rows] == [
        ("n1", "server", "valid"),
        ("n1", "peer", "valid"),
        ("p1", "server", "valid"),
        ("p1", "client", "valid"),
        ("alice", "client", "valid"),
        ("root", "client", "revoked"),
        ("authorities", "server", "valid"),
        ("authorities", "client", "valid"),
        ("authorities", "peer", "valid"),
    ]
    assert rows[0]["identity"] == "raftd://blue%20cluster%2F1/node/n1"


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("arguments", "status", "line"),
    [
        (("init", "--client", "bob"), 3, "already contains CAs"),
        (("issue",), 2, "give --node, --proxy, --client or --admin"),
        (("issue", "--node", "n2"), 2, "--node n2: give NAME=HOST[,HOST]"),
        (("issue", "--client", "a=b"), 2, "--client a=b: give only a name"),
        (("issue", "--node", "n2=http://h"), 3, "neither an IP address nor a host name"),
        (("issue", "--node", "n2="), 3, "node n2 needs its host names"),
        (("issue", "--client", "n1"), 3, "n1 is a node; choose another name"),
        (("issue", "--client", "../x"), 3, "cannot be used as a folder"),
        (("renew", "nobody"), 3, "there is no holder nobody"),
        (("revoke", "nobody"), 3, "there is no holder nobody"),
    ],
)
def test_impossible_requests_are_reported(
    directory: Path, capfd: pytest.CaptureFixture[str], arguments: tuple[str, ...], status: int, line: str
) -> None:
    capfd.readouterr()
    assert certs(directory, *arguments) == status
    assert line in capfd.readouterr().err


def test_without_cas_nothing_is_issued(tmp_path: Path, directory: Path) -> None:
    with pytest.raises(CertificatesRefused, match="create them with clientctl setup"):
        CertificateDirectory(tmp_path).renew([], 1)
    (directory / "authorities" / "client-ca.key").unlink()
    with pytest.raises(CertificatesRefused, match="is missing"):
        CertificateDirectory(directory).issue(Holder("bob", Role.CLIENT), 1)
