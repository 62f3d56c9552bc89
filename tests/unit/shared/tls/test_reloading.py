"""No file and no certificate ends a server, and a reload never makes one worse."""

import codecs
import ssl

import pytest
import structlog
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from clientctl.tools.certificates.issuing import CertificateAuthority
from raftd.shared.errors import Status
from raftd.shared.tls import reloader
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.loader import Usage, load_caller
from raftd.shared.tls.reloader import Certificates
from tests.support.tls import client_ports
from tests.support.tls.certificates import ca_pem, issue, list_pem, period, write_files
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa, Tool
from tests.support.tls.listener import Listener

COMMENT = "# Zertifizierungsstelle Köln\n"
AS_SAVED = {
    "comment in UTF-8": lambda pem: COMMENT.encode() + pem + COMMENT.encode(),
    "comment in Latin-1": lambda pem: COMMENT.encode("latin-1") + pem,
    "byte-order mark": lambda pem: codecs.BOM_UTF8 + pem,
    "CRLF": lambda pem: pem.replace(b"\n", b"\r\n"),
    "indented, with blank lines": lambda pem: b"  " + pem.replace(b"\n", b" \n\n  "),
    "no last newline": bytes.strip,
    "no-break spaces": lambda pem: pem.replace(b"\n", "\N{NO-BREAK SPACE}\n".encode()),
}
DAMAGE = {
    "empty": lambda pem: b"",
    "text": lambda pem: COMMENT.encode(),
    "cut off": lambda pem: pem[: len(pem) // 2],
    "a second block cut off": lambda pem: pem + pem[: len(pem) // 2],
    "a line missing": lambda pem: b"\n".join(line for at, line in enumerate(pem.split(b"\n")) if at != 2),
    "not base64": lambda pem: pem.replace(b"-----\n", "-----\nö".encode(), 1),
    "another space": lambda pem: pem.replace(b"\n-----END", "\N{EM SPACE}\n-----END".encode()),
    "UTF-16": lambda pem: (COMMENT + pem.decode()).replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda pem: pem.decode().encode("utf-16-be"),
    "UTF-16 appended to UTF-8": lambda pem: pem + pem.decode().encode("utf-16"),
    "commented out": lambda pem: b"# " + pem.replace(b"\n", b"\n# "),
}
each_file = pytest.mark.parametrize("file", ["certificate", "key", "ca_file", "revoked"])


@pytest.fixture
def listener(tmp_path):
    return Listener(tmp_path)


def start(files, usages=(Usage.SERVING,)):
    return Certificates(files, usages, lambda _: "", needs_identity=False)


@each_file
@pytest.mark.parametrize("saved", AS_SAVED.values(), ids=AS_SAVED)
async def test_files_as_people_save_them_work(listener, file, saved):
    files, path, before = listener.files, getattr(listener.files, file), listener.certificates.material
    path.write_bytes(saved(path.read_bytes()))
    await listener.certificates.reload()
    assert not listener.certificates.warnings
    assert start(files).material == listener.certificates.material == before


@pytest.mark.parametrize("saved", AS_SAVED.values(), ids=AS_SAVED)
async def test_an_appended_ca_is_trusted_by_servers_and_clients(listener, tmp_path, saved):
    new, path = CertificateAuthority.make("new", period()), listener.files.ca_file
    path.write_bytes(path.read_bytes().strip() + b"\n" * (saved is not bytes.strip) + saved(ca_pem(new)))
    await listener.certificates.reload()
    async with listener.running():
        assert await listener.put(issue(new)) == await listener.put(issue(listener.callers))
    own = write_files(tmp_path / "client", caller := issue(new), b"")
    for file in (own.certificate, own.key):
        file.write_bytes(saved(file.read_bytes()))
    credentials = load_caller(path, own.certificate, own.key)
    assert (credentials.chain, credentials.key) == (caller.chain_pem, caller.key_pem)
    assert credentials.ca_bundle == ca_pem(listener.callers) + ca_pem(new)


@each_file
@pytest.mark.parametrize("damaged", DAMAGE.values(), ids=DAMAGE)
async def test_a_damaged_file_is_named_and_changes_nothing(listener, file, damaged):
    path = getattr(listener.files, file)
    path.write_bytes(damaged(good := path.read_bytes()))
    await assert_refused(listener, path)
    path.write_bytes(good)
    await listener.certificates.reload()
    assert not listener.certificates.warnings


async def assert_refused(listener, path, cause=""):
    before = listener.certificates.material
    with structlog.testing.capture_logs() as log:
        await listener.certificates.reload()
    (warning,), (line,) = listener.certificates.warnings, log
    assert str(path) in line["reason"]
    assert cause in line["reason"]
    assert warning == f"certificates not reloaded: {line['reason']}"
    assert listener.certificates.material is before
    async with listener.running():
        assert await listener.put(issue(listener.callers))
    with pytest.raises(CertificateRefused) as at_the_start:
        start(listener.files)
    assert str(at_the_start.value) == line["reason"]


@pytest.mark.parametrize("between", [b"\n# a comment without a newline", b"", b" # the next:"])
async def test_no_revocation_list_is_skipped(listener, between):
    revoked, path = issue(listener.callers), listener.files.revoked
    first, second = list_pem(listener.callers).strip(), list_pem(listener.callers, revoked)
    path.write_bytes(first + between + second)
    assert len(start(listener.files).material.revocations.serials) == 1
    path.write_bytes(first + b"\n" + second.partition(b"\n")[2])
    await assert_refused(listener, path, "block 2 has no BEGIN line")


@pytest.mark.parametrize("file", ["certificate", "key", "ca_file"])
async def test_a_refused_file_does_not_hold_up_a_revocation(listener, file):
    getattr(listener.files, file).write_bytes(b"damaged")
    revoked = issue(listener.callers)
    listener.files.revoked.write_bytes(list_pem(listener.callers, revoked))
    await listener.certificates.reload()
    assert listener.certificates.warnings
    async with listener.running():
        assert await listener.put(issue(listener.callers))
        with pytest.raises(Status, match="revoked"):
            await listener.put(revoked)


def test_correcting_the_mode_of_a_key_counts_as_a_change(listener):
    listener.files.key.chmod(0o644)
    before = reloader.stamps_of(listener.files.all)
    listener.files.key.chmod(0o600)
    assert reloader.stamps_of(listener.files.all) != before


def test_a_member_that_does_not_trust_its_own_certificate_says_so(tmp_path):
    files = write_files(
        tmp_path,
        issue(CertificateAuthority.make("ours", period())),
        ca_pem(CertificateAuthority.make("other", period())),
    )
    with structlog.testing.capture_logs() as log:
        start(files, list(Usage))
    assert [f"cannot be verified with {files.ca_file}" in line["event"] for line in log] == [True]


class WeakTool(Tool):
    def make_key(self):
        return rsa.generate_private_key(65537, 1024)


async def test_a_key_that_only_openssl_refuses_changes_nothing(listener, tmp_path):
    EtcdCa(tmp_path / "weak", WeakTool(True, TOOLS["openssl"].key_format)).issue(
        "server", {}, uris=["raftd://c/node/n1"], purposes=()
    )
    listener.files.certificate.write_bytes((tmp_path / "weak/server.crt").read_bytes())
    listener.files.key.write_bytes((tmp_path / "weak/server.key").read_bytes())
    await assert_refused(listener, listener.files.certificate, "key too small")


@pytest.mark.parametrize("usages", [[Usage.SERVING], [Usage.CALLING], list(Usage)])
@pytest.mark.parametrize("replaced", ["certificate", "ca_file"])
async def test_files_that_no_longer_belong_together_need_a_restart(tmp_path, usages, replaced):
    ours, other = CertificateAuthority.make("ours", period()), CertificateAuthority.make("other", period())
    certificates = start(files := write_files(tmp_path, issue(ours), ca_pem(ours)), usages)
    before = certificates.material
    signer, trusted = (other, ours) if replaced == "certificate" else (ours, other)
    write_files(tmp_path, issue(signer), ca_pem(trusted))
    await certificates.reload()
    assert certificates.material is before
    assert f"{files.certificate} could no longer be verified with {files.ca_file}" in next(
        iter(certificates.warnings)
    )
    assert start(files, usages).material != before
    write_files(tmp_path, issue(other), ca_pem(other))
    await certificates.reload()
    assert (certificates.material is before, certificates.warnings) == (False, {})


@pytest.mark.injects_bugs
async def test_a_bug_in_a_reload_changes_nothing(listener, monkeypatch):
    monkeypatch.setattr(reloader, "load", None)
    before = listener.certificates.material
    await listener.certificates.reload()
    assert listener.certificates.material is before
    assert "unexpected TypeError" in next(iter(listener.certificates.warnings))


IRREGULAR = {
    "a wildcard in a PrintableString": (b"\x0c\x0b*.shop", b"\x13\x0b*.shop"),
    "critical FALSE written out": (b"\x1d\x13\x01\x01\xff", b"\x1d\x13\x01\x01\x00"),
    "a name that is not UTF-8": (b"\x82\x04shop", b"\x82\x04sh\xf6p"),
    "an X.400 address": (b"\x82\x04shop", b"\xa3\x04\x30\x02\x05\x00"),
}


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return EtcdCa(tmp_path_factory.mktemp("irregular"), TOOLS["kubeadm"])


@client_ports.programs
@pytest.mark.sample(first=2)
@pytest.mark.parametrize(("regular", "irregular"), IRREGULAR.values(), ids=IRREGULAR)
async def test_an_irregular_certificate_is_refused_and_the_server_serves_on(
    tmp_path, ca, program, regular, irregular
):
    ca.directory = tmp_path
    ca.issue("app", {"CN": "app"})
    ca.issue("odd", {"CN": "odd"})
    key = load_pem_private_key((tmp_path / "odd.key").read_bytes(), None)
    builder = ca._builder(ca._subject({"CN": "*.shop.test"}), key)
    builder = builder.add_extension(x509.BasicConstraints(False, None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("shop")]), critical=False)
    made = builder.sign(ca._key, hashes.SHA256())
    signed = made.tbs_certificate_bytes.replace(regular, irregular)
    assert signed != made.tbs_certificate_bytes
    signature = ca._key.sign(signed, padding.PKCS1v15(), hashes.SHA256())
    der = made.public_bytes(Encoding.DER).replace(made.tbs_certificate_bytes, signed)
    (tmp_path / "odd.crt").write_text(ssl.DER_cert_to_PEM_cert(der.replace(made.signature, signature)))
    async with client_ports.serving(program, ca) as port:
        refused = await port.ask("odd", "/v3/kv/range", {"key": "aw=="})
        assert (refused.status, "the certificate: it is malformed" in refused.text) == (401, True)
        assert (await port.ask("app", "/v3/kv/range", {"key": "aw=="})).status == 200
    with pytest.raises(CertificateRefused, match=r"odd\.crt: certificate 1 is malformed"):
        load_caller(ca.path, tmp_path / "odd.crt", tmp_path / "odd.key")
