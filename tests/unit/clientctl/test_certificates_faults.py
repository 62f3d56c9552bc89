"""Tests of `clientctl certs` with OpenSSL handshakes in memory, after crashes, and with impossible
requests."""

import fcntl
import json
import os
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from clientctl.main import run
from clientctl.tools.certificates import issuing as certificates
from clientctl.tools.certificates.ca import CertificateAuthority, CertificatesRefused, Period
from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.loader import Usage, identity_of, load, serial_of
from raftd.shared.tls.options import CertificateFiles

HOST = "n1.example"
INIT = (
    *("init", "--cluster", "a cluster", "--node", f"n1={HOST},127.0.0.1,[::1]", "--node", "n2=127.0.0.1"),
    *("--proxy", "p1=p1.example", "--client", "alice", "--admin", "root"),
)


class Certs:
    """Runs the commands on one directory."""

    def __init__(self, directory: Path, capture: pytest.CaptureFixture[str]) -> None:
        self.directory = directory
        self._capture = capture
        self.stderr = ""

    def __call__(self, subcommand: str, *arguments: str) -> tuple[int, str]:
        status = run(["certs", subcommand, "--dir", str(self.directory), *arguments])
        captured = self._capture.readouterr()
        self.stderr = captured.err
        return status, captured.out

    def shown(self) -> dict[tuple[str, str], dict[str, str]]:
        _, out = self("show", "-w", "json")
        return {(row["holder"], row["kind"]): row for row in json.loads(out)}

    def certificate(self, path: str) -> x509.Certificate:
        return x509.load_pem_x509_certificate((self.directory / path).read_bytes())

    def revoked(self, path: str) -> set[int]:
        listed = x509.load_pem_x509_crl((self.directory / path).read_bytes())
        return {revoked.serial_number for revoked in listed}


@pytest.fixture
def certs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Certs:
    return Certs(tmp_path / "certs", capsys)


@pytest.fixture
def made(certs: Certs) -> Certs:
    assert certs(*INIT)[0] == 0, certs.stderr
    return certs


def context(folder: Path, kind: str, trusted: str, side: ssl._SSLMethod) -> ssl.SSLContext:
    made = ssl.SSLContext(side)
    made.minimum_version = ssl.TLSVersion.TLSv1_2
    # As Python from 3.13 on does by itself: what RFC 5280 demands is demanded.
    made.verify_flags |= ssl.VERIFY_X509_STRICT
    made.verify_mode = ssl.CERT_REQUIRED
    made.load_cert_chain(folder / f"{kind}.crt", folder / f"{kind}.key")
    made.load_verify_locations(folder / f"{trusted}-ca.crt")
    return made


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> None:
    """Do a handshake in memory. Raises ssl.SSLError, of the side that refuses."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    serving = server.wrap_bio(up, down, server_side=True)
    calling = client.wrap_bio(down, up, server_hostname=host)
    done: set[ssl.SSLObject] = set()
    for _ in range(10):
        for side in (calling, serving):
            try:
                side.do_handshake()
                done.add(side)
            except ssl.SSLWantReadError:
                continue
        if len(done) == 2:
            return
    raise AssertionError("the handshake does not end")


def serving(folder: Path, kind: str = "server", trusted: str = "client") -> ssl.SSLContext:
    return context(folder, kind, trusted, ssl.PROTOCOL_TLS_SERVER)


def calling(folder: Path, kind: str = "client", trusted: str = "server") -> ssl.SSLContext:
    return context(folder, kind, trusted, ssl.PROTOCOL_TLS_CLIENT)


def test_openssl_accepts_valid_certificates(made: Certs) -> None:
    n1, n2, p1, alice = (made.directory / name for name in ("n1", "n2", "p1", "alice"))
    for host in (HOST, "127.0.0.1", "::1"):
        shake_hands(serving(n1), calling(alice), host)
    shake_hands(serving(n1), calling(p1), HOST)
    shake_hands(serving(p1), calling(alice), "p1.example")
    shake_hands(serving(n2, "peer", "peer"), calling(n1, "peer", "peer"), "127.0.0.1")


def test_openssl_refuses_invalid_certificates(made: Certs) -> None:
    n1, n2, alice = (made.directory / name for name in ("n1", "n2", "alice"))
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        shake_hands(serving(n1), calling(alice), "n2.example")
    # A client is no peer, a peer no client, and a server's certificate calls nobody.
    for server, client in (
        (serving(n1, "peer", "peer"), calling(alice)),
        (serving(n1), calling(n2, "peer", "peer")),
        (serving(n1), calling(n2, "server", "peer")),
    ):
        client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(server, client, "127.0.0.1")


def test_renewed_nodes_keep_their_hosts(made: Certs) -> None:
    made("renew", "n1")
    shake_hands(serving(made.directory / "n1"), calling(made.directory / "alice"), HOST)


def test_revoked_are_refused_by_openssl_with_the_list(made: Certs) -> None:
    first = made.certificate("alice/client.crt").serial_number
    made("renew", "alice")
    second = made.certificate("alice/client.crt").serial_number
    assert made("revoke", "alice")[0] == 0
    assert made.revoked("authorities/client.crl") == {first, second}
    for name in ("n1", "n2", "p1"):
        assert made.revoked(f"{name}/client.crl") == {first, second}
    server = serving(made.directory / "n1")
    server.load_verify_locations(made.directory / "n1" / "client.crl")
    server.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    shake_hands(server, calling(made.directory / "root"), HOST)
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate revoked"):
        shake_hands(server, calling(made.directory / "alice"), HOST)
    assert made.shown()["alice", "client"]["state"] == "revoked"
    # All renews of those that are still good; by name it is refused, for it would do nothing.
    assert f"{made.directory}/alice\n" not in made("renew", "--all")[1]
    assert made("renew", "alice")[0] == 3
    assert "certs issue" in made.stderr
    # Issued again, it is good; what was stolen stays bad.
    made("issue", "--client", "alice")
    shake_hands(server, calling(made.directory / "alice"), HOST)
    assert made.revoked("n1/client.crl") == {first, second}


def test_a_revoked_node_is_no_peer(made: Certs) -> None:
    serial = made.certificate("n2/peer.crt").serial_number
    made("revoke", "n2")
    assert made.revoked("n1/peer.crl") == {serial}
    assert made.revoked("n1/client.crl") == set()


def test_a_revocation_outlives_a_crash_at_any_file(made: Certs, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lists are made from the register, so a later revocation must not take an earlier one back."""
    alice, root = (made.certificate(f"{name}/client.crt").serial_number for name in ("alice", "root"))
    kept = CertificateDirectory(made.directory)
    _crash_at_file(monkeypatch, 2)
    with pytest.raises(OSError, match="crash"):
        kept.revoke("alice")
    monkeypatch.undo()
    kept.revoke("root")
    assert made.revoked("n1/client.crl") == {alice, root}


@pytest.mark.parametrize("files", [1, 2, 3, 4])
def test_no_certificate_is_issued_that_could_not_be_revoked(
    made: Certs, monkeypatch: pytest.MonkeyPatch, files: int
) -> None:
    """A crash at any file leaves no certificate outside the register."""
    kept = CertificateDirectory(made.directory)
    old = made.certificate("alice/client.crt").serial_number
    _crash_at_file(monkeypatch, files)
    with pytest.raises(OSError, match="crash"):
        kept.issue(Holder("alice", Role.CLIENT), 30)
    monkeypatch.undo()
    kept.revoke("alice")
    assert {old, made.certificate("alice/client.crt").serial_number} <= made.revoked("n1/client.crl")


def _crash_at_file(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Fail instead of writing the file with this number, counted from 1."""
    real, written = certificates.write_output, 0

    def write(path: Path, content: bytes, mode: int) -> None:
        nonlocal written
        written += 1
        if written == number:
            raise OSError("crash")
        real(path, content, mode)

    monkeypatch.setattr(certificates, "write_output", write)


def test_two_at_once_do_not_forget_each_others_serials(made: Certs) -> None:
    descriptor = os.open(made.directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        assert made("issue", "--client", "bob")[0] == 3
        assert "running" in made.stderr
        assert not (made.directory / "bob").exists()
        assert made("show")[0] == 0
    finally:
        os.close(descriptor)
    assert made("issue", "--client", "bob")[0] == 0


@pytest.mark.parametrize(
    ("arguments", "status", "complaint"),
    [
        (("--client", "alice", "--days", "1e9"), 3, "days"),
        (("--client", "alice", "--days", "nan"), 2, "days"),
        (("--client", "alice", "--days", "0"), 2, "days"),
        (("--client", "alice", "--authority-days", "1e7"), 3, "days"),
        (("--client", "alice", "--cluster", ""), 3, "cluster"),
        (("--client", "alice", "--client", "alice"), 3, "twice"),
        (("--client", "alice", "--admin", "alice"), 3, "twice"),
        (("--client", ".."), 3, "folder"),
        (("--client", "a\nb"), 3, "folder"),
        (("--client", ".hidden"), 3, "folder"),
        (("--client", "authorities"), 3, "folder"),
        (("--client", "alice=host"), 2, "only a name"),
        (("--node", "n1"), 2, "NAME=HOST"),
        (("--node", "n1="), 3, "host names"),
        (("--node", "n1=https://host"), 3, "without port"),
        (("--node", "n1=host:2379"), 3, "without port"),
    ],
)
def test_a_refused_command_creates_no_files(
    certs: Certs, arguments: tuple[str, ...], status: int, complaint: str
) -> None:
    assert certs("init", *arguments)[0] == status
    assert complaint in certs.stderr
    assert not certs.directory.exists() or not os.listdir(certs.directory)


def test_names_may_be_long_and_of_any_script(certs: Certs) -> None:
    name = "名" * 40
    assert certs("init", "--cluster", "x" * 200, "--client", name)[0] == 0
    assert identity_of(certs.certificate(f"{name}/client.crt")).name == name
    # Different CAs have different names, however much of them is cut off.
    issuers = {
        serial_of(certs.certificate(f"authorities/{kind}-ca.crt"))[0] for kind in certificates.CA_KINDS
    }
    assert len(issuers) == 3


def test_damage_is_named(made: Certs) -> None:
    for damage in ("{", "[]", "{}"):
        (made.directory / "register.json").write_text(damage)
        assert made("show")[0] == 3
        assert "register.json is damaged" in made.stderr


def test_an_absent_directory_is_named(certs: Certs) -> None:
    for subcommand in (("show",), ("renew",), ("revoke", "alice"), ("issue", "--client", "alice")):
        assert certs(*subcommand)[0] == 3
        assert "clientctl setup" in certs.stderr
    assert not certs.directory.exists()


def test_a_missing_certificate_is_named_and_can_be_reissued(made: Certs) -> None:
    (made.directory / "alice" / "client.crt").unlink()
    assert made("show")[0] == 3
    assert "certs renew alice" in made.stderr
    assert made("renew", "alice")[0] == 0
    assert made("show")[0] == 0


def test_a_ca_that_has_expired_issues_nothing() -> None:
    now = Period.from_now(1)
    expired = CertificateAuthority.make("old", Period(now.start - (now.end - now.start), now.start))
    identity = Identity("c", Role.CLIENT, "alice")
    with pytest.raises(CertificatesRefused, match="expired"):
        expired.issue(identity, (), (), now)


def test_show_names_the_end_of_cas(made: Certs) -> None:
    shown = made.shown()
    assert {kind for holder, kind in shown if holder == "authorities"} == set(certificates.CA_KINDS)
    end = made.certificate("authorities/peer-ca.crt").not_valid_after_utc
    assert shown["authorities", "peer"]["expires"] == end.strftime("%Y-%m-%dT%H:%M:%SZ")
    assert shown["n1", "peer"]["identity"] == "raftd://a%20cluster/node/n1"


def test_old_and_new_cas_are_trusted_side_by_side(
    made: Certs, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """To replace the CAs, docs/reference/security.md puts old and new ones in one file, and their lists."""
    new = Certs(tmp_path / "new", capsys)
    assert new(*INIT)[0] == 0
    made("revoke", "root")
    n1 = new.directory / "n1"
    for file in ("client-ca.crt", "client.crl"):
        (n1 / file).write_bytes((made.directory / "n1" / file).read_bytes() + (n1 / file).read_bytes())
    files = CertificateFiles(
        n1 / "server.crt", n1 / "server.key", n1 / "client-ca.crt", n1 / "client.crl", ("cert", "key", "ca")
    )
    material = load(files, [Usage.SERVING], datetime.now(UTC))
    assert material.revocations.serials == {serial_of(made.certificate("root/client.crt"))}
    server = serving(n1)
    for folder in (made.directory, new.directory):
        client = calling(folder / "alice")
        client.load_verify_locations(n1.parent / "authorities" / "server-ca.crt")
        shake_hands(server, client, HOST)
