"""A listener whose certificate has no raftd identity: which clients it accepts, and how they are
identified."""

import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
import structlog
from cryptography import x509

from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.identity import (
    CLIENT_ROLES,
    IDENTITY_METADATA,
    USER_METADATA,
    Identity,
    Role,
    forwarded,
)
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.options import CertificateFiles
from raftd.shared.tls.reloader import Certificates
from tests.support.tls.certificates import SERVING
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S

PUT, HASH = "/etcdserverpb.KV/Put", "/etcdserverpb.Maintenance/Hash"
IDENTIFY = "/raftd.peer.Peer/Identify"
FLAGS = ("cert-file", "key-file", "trusted-ca-file")
ALICE = Identity("", Role.ETCD_CLIENT, "alice & bob", "alice & bob")


@pytest.fixture
def made(tmp_path: Path) -> EtcdCa:
    return EtcdCa(tmp_path, TOOLS["openssl"])


def certificates(
    made: EtcdCa,
    *,
    asks: bool = True,
    uri: str = "",
    revoked: Path | None = None,
    needs_identity: bool = False,
) -> Certificates:
    made.issue("server", {"CN": "n1"}, uris=[uri] if uri else (), purposes=[SERVING])
    own, key = made.directory / "server.crt", made.directory / "server.key"
    files = CertificateFiles(own, key, made.path if asks else None, revoked, FLAGS)
    return Certificates(files, [Usage.SERVING], lambda _: "", needs_identity=needs_identity)


def guard(used: Certificates, *, names_users: bool = True) -> Guard:
    roles = (*CLIENT_ROLES, Role.PROXY)
    return Guard("clients", used, roles, RefusalLog(), cluster="t", names_users=names_users)


def shown(made: EtcdCa, common_name: str, *uris: str) -> bytes:
    made.issue("caller", {"O": "system:masters", "CN": common_name}, uris=uris)
    return (made.directory / "caller.crt").read_bytes()


def test_the_common_name_is_a_users_if_that_is_wanted(made: EtcdCa) -> None:
    alice = shown(made, "alice & bob")
    used = certificates(made)
    for method in (PUT, HASH):
        assert guard(used).admit(method, alice, ()) == ALICE
    assert guard(used, names_users=False).admit(PUT, alice, ()) == Identity("", Role.ETCD_CLIENT, ALICE.name)
    with pytest.raises(Status):
        guard(used).admit(IDENTIFY, alice, ())


def test_an_identity_keeps_its_permissions(made: EtcdCa) -> None:
    port = guard(certificates(made))
    bob = shown(made, "root", "raftd://t/client/bob")
    assert port.admit(PUT, bob, ()) == Identity("t", Role.CLIENT, "bob", "root")
    with pytest.raises(Status) as refused:
        port.admit(HASH, bob, ())
    assert refused.value.code == errors.PERMISSION_DENIED
    for uris in (
        ["raftd://t/node/n1"],
        ["raftd://other/admin/root"],
        ["raftd://t/etcd-client/x"],
        ["RAFTD://t/client/bob"],
        ["raftd://t/client/bob", "raftd://t/admin/bob"],
    ):
        with pytest.raises(Status) as refused:
            port.admit(PUT, shown(made, "root", *uris), ())
        assert refused.value.code == errors.UNAUTHENTICATED, uris


def test_a_server_with_an_identity_wants_one_of_its_clients(made: EtcdCa) -> None:
    """Any other client with a certificate from the same CA is refused."""
    port = guard(certificates(made, uri="raftd://t/node/n1"))
    with pytest.raises(Status, match="it has no identity"):
        port.admit(PUT, shown(made, "alice"), ())
    with pytest.raises(CertificateRefused, match="--cert-file is given without --trusted-ca-file"):
        certificates(made, uri="raftd://t/node/n1", asks=False)


def test_a_proxy_may_have_its_identity_in_its_common_name(made):
    port, claim = guard(certificates(made)), "raftd://t/proxy/p1"
    assert port.admit(PUT, shown(made, claim), tuple(forwarded(ALICE).items())) == ALICE
    assert port.admit(PUT, shown(made, claim, "raftd://t/client/bob"), ()).role is Role.CLIENT
    assert port.admit(PUT, shown(made, "raftd"), ()).role is Role.ETCD_CLIENT
    for wrong in ("raftd://other/proxy/p1", "raftd://t/proxy"):
        with pytest.raises(Status):
            port.admit(PUT, shown(made, wrong), ())


@pytest.mark.parametrize("role", ["proxy", "admin", "client", "node"])
def test_a_common_name_gives_no_access_to_a_server_with_an_identity(made, role):
    """Its CA may restrict URIs, and let applicants choose their common names."""
    port = Guard("any", certificates(made, uri="raftd://t/node/n1"), Role, RefusalLog())
    with pytest.raises(Status, match="it has no identity"):
        port.admit(IDENTIFY if role == "node" else PUT, shown(made, f"raftd://t/{role}/n2"), ())


def test_members_need_identities(made: EtcdCa) -> None:
    with pytest.raises(CertificateRefused, match="it has no identity"):
        certificates(made, needs_identity=True)


def test_proxies_name_such_clients(made: EtcdCa) -> None:
    """Also to a node whose own certificate has an identity. Nobody else is believed."""
    proxy = shown(made, "root", "raftd://t/proxy/p1")
    named = [Identity("t", Role.CLIENT, "bob", "root"), Identity("t", Role.ADMIN, "eve"), ALICE]
    for port in (guard(certificates(made)), guard(certificates(made, uri="raftd://t/node/n1"))):
        for identity in named:
            assert port.admit(PUT, proxy, tuple((forwarded(identity) or {}).items())) == identity
        assert port.admit(PUT, proxy, [(USER_METADATA, "root")]) == Identity("t", Role.PROXY, "p1")
        for claim in ("raftd://t/etcd-client/x", "etcd-clients:x", "node:n1"):
            with pytest.raises(Status):
                port.admit(PUT, proxy, [(IDENTITY_METADATA, claim)])
    claims = tuple((forwarded(ALICE) or {}).items())
    port = guard(certificates(made))
    with pytest.raises(Status) as refused:
        port.admit(PUT, shown(made, "mallory"), claims)
    assert refused.value.code == errors.PERMISSION_DENIED
    mallory = port.admit(PUT, shown(made, "mallory"), [(USER_METADATA, "root")])
    assert mallory == Identity("", Role.ETCD_CLIENT, "mallory", "mallory")


def test_without_certificates_nobody_has_a_name(made: EtcdCa) -> None:
    port = guard(certificates(made, asks=False))
    claims = tuple((forwarded(ALICE) or {}).items())
    assert port.admit(HASH, b"", claims) == Identity("", Role.ETCD_CLIENT, "")
    assert port.why_not(b"") == ""


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize("has_users", [True, False])
def test_an_unknown_client_needs_a_certificate_or_a_user(made: EtcdCa, asks: bool, has_users: bool) -> None:
    port = guard(certificates(made, asks=asks))
    port.has_users = lambda: has_users
    assert port.admits_address("127.0.0.1")
    assert port.admits_address("192.0.2.1") == (asks or has_users)


@pytest.mark.parametrize("asks", [True, False])
def test_the_risk_is_in_the_log(made: EtcdCa, asks: bool) -> None:
    with structlog.testing.capture_logs() as logs:
        guard(certificates(made, asks=asks)).warn_if_unrestricted()
        guard(certificates(made, uri="raftd://t/node/n1")).warn_if_unrestricted()
    [line] = logs
    assert line["clients"] == ("everyone with a certificate signed by --trusted-ca-file" if asks else "all")


async def test_a_revoked_client_loses_what_it_has_open(made: EtcdCa) -> None:
    alice, revoked = shown(made, "alice"), made.directory / "revoked.crl"
    made.revoke(revoked)
    used = certificates(made, revoked=revoked)
    port = guard(used)
    assert port.why_not(alice) == ""
    made.revoke(revoked, x509.load_pem_x509_certificate(alice))
    await used.reload()
    assert port.why_not(alice) == "it has been revoked"
    with structlog.testing.capture_logs() as logs:
        assert port.expelled(PUT, alice, "it has been revoked").code == errors.UNAUTHENTICATED
    assert logs[0]["identity"] == "etcd-client:alice"


async def test_a_renewal_does_not_change_who_may_call(made: EtcdCa) -> None:
    used = certificates(made, uri="raftd://t/node/n1")
    before = used.material
    made.issue_server()
    with structlog.testing.capture_logs() as logs:
        await used.reload()
    assert used.material is before
    assert "has no identity any more" in logs[0]["reason"]


async def test_a_renewed_certificate_is_used(made: EtcdCa) -> None:
    used = certificates(made)
    before = used.material
    made.issue_server()
    await used.reload()
    assert used.material.serial != before.serial
    made.issue("server", {"CN": "n1"}, purposes=[SERVING], start_days=-2, end_days=-1)
    after = used.material
    await used.reload()
    assert used.material is after
    assert used.material.not_after > datetime.now(UTC)


@pytest.mark.parametrize("subject", [{"CN": "alice", "C": "USA"}, {"CN": "a" * 65}])
def test_a_name_of_irregular_length_is_read_without_a_warning(made: EtcdCa, subject) -> None:
    """In another process, because pytest replaces the filters for warnings."""
    made.issue("client", subject)
    program = (
        "import pathlib, sys; from raftd.shared.tls import loader; "
        "print(loader.common_name_of(loader.parse_certificate(pathlib.Path(sys.argv[1]).read_bytes())))"
    )
    command = [sys.executable, "-c", program, made.directory / "client.crt"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=BOUND_S)
    assert (done.stdout, done.stderr) == (f"{subject['CN']}\n", "")
