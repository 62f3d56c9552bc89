"""Certificates for tests: good ones, and each kind of bad one, in memory and as files."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from clientctl.tools.certificates.ca import CertificateAuthority, Period
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.options import CertificateFiles

CLUSTER = "test cluster"
DAY = timedelta(days=1)
HOSTS = ("127.0.0.1", "localhost")
SERVING, CALLING = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def period(start_days: float = -1, end_days: float = 9) -> Period:
    now = datetime.now(UTC).replace(microsecond=0)
    return Period(now + start_days * DAY, now + end_days * DAY)


@dataclass(frozen=True)
class Issued:
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def chain_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def credentials(self, ca: CertificateAuthority) -> TlsCredentials:
        return TlsCredentials(self.chain_pem, self.key_pem, ca_pem(ca))


def ca_pem(ca: CertificateAuthority) -> bytes:
    return ca.certificate.public_bytes(serialization.Encoding.PEM)


def list_pem(ca: CertificateAuthority, *revoked: Issued) -> bytes:
    serials = [it.certificate.serial_number for it in revoked]
    listed = ca.revoke(serials, datetime.now(UTC).replace(microsecond=0))
    return listed.public_bytes(serialization.Encoding.PEM)


def issue(
    ca: CertificateAuthority,
    role: Role = Role.CLIENT,
    name: str = "alice",
    *,
    cluster: str = CLUSTER,
    valid: Period | None = None,
    purposes: tuple[x509.ObjectIdentifier, ...] = (SERVING, CALLING),
) -> Issued:
    identity = Identity(cluster, role, name)
    return Issued(*ca.issue(identity, HOSTS, purposes, valid or period()))


def self_signed(role: Role = Role.CLIENT, name: str = "alice") -> Issued:
    """As the real one, but signed by its own key."""
    real = issue(CertificateAuthority.make("nobody", period()), role, name).certificate
    return _like(real, real.subject, None, x509.AuthorityKeyIdentifier, x509.KeyUsage)


def without_identity(ca: CertificateAuthority) -> Issued:
    """As the real one of a client, but with a common name alone."""
    real = issue(ca, purposes=(CALLING,)).certificate
    return _like(real, real.issuer, ca.key, x509.SubjectAlternativeName)


def _like(
    real: x509.Certificate,
    issuer: x509.Name,
    signer: ec.EllipticCurvePrivateKey | None,
    *left_out: type[x509.ExtensionType],
) -> Issued:
    """The same for another key, which signs it itself without a `signer`."""
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        x509.CertificateBuilder()
        .subject_name(real.subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(real.serial_number)
        .not_valid_before(real.not_valid_before_utc)
        .not_valid_after(real.not_valid_after_utc)
    )
    for extension in real.extensions:
        if not isinstance(extension.value, left_out):
            builder = builder.add_extension(extension.value, extension.critical)
    return Issued(builder.sign(signer or key, hashes.SHA256()), key)


def write_files(
    directory: Path, issued: Issued, trusted: bytes, revoked: bytes | None = None
) -> CertificateFiles:
    """As a program is given them."""
    directory.mkdir(parents=True, exist_ok=True)
    files = CertificateFiles(
        directory / "own.crt",
        directory / "own.key",
        directory / "ca.crt",
        None if revoked is None else directory / "revoked.crl",
        ("cert-file", "key-file", "trusted-ca-file"),
    )
    files.certificate.write_bytes(issued.chain_pem)
    files.key.touch(0o600)
    files.key.write_bytes(issued.key_pem)
    files.ca_file.write_bytes(trusted)
    if files.revoked is not None and revoked is not None:
        files.revoked.write_bytes(revoked)
    return files
