"""Loads and validates a program's certificate files: its own certificate and key, and the CAs that it
trusts.

Any problem raises `CertificateRefused`, with one line that names the file and says what to do.
"""

import itertools
import os
import ssl
import warnings
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.files import CertificateRefused, blocks_of, read_file, read_key, read_pem
from raftd.shared.tls.handshake_errors import explained
from raftd.shared.tls.identity import SCHEME, Identity, NoIdentity
from raftd.shared.tls.incompatibilities import ambiguity_in, incompatibilities_of
from raftd.shared.tls.options import CertificateFiles
from raftd.shared.tls.pem import CERTIFICATE, REVOCATION_LIST, pem_blocks, plain_pem
from raftd.shared.tls.self_test import try_credentials

# Go and OpenSSL accept names such as C=USA. Each time we read one, the certificate library would print a
# warning with a line of our source, amid JSON logs.
warnings.filterwarnings("ignore", "Attribute's length must be", UserWarning, r"(raftd|clientctl)\.")


class NotValidYet(CertificateRefused):
    """The certificate is not valid yet; this machine's clock is probably behind."""


class Usage(StrEnum):
    """The side of a connection on which a certificate is used."""

    SERVING = "serving"
    CALLING = "calling"


_PURPOSES: Mapping[Usage, x509.ObjectIdentifier] = {
    Usage.SERVING: ExtendedKeyUsageOID.SERVER_AUTH,
    Usage.CALLING: ExtendedKeyUsageOID.CLIENT_AUTH,
}

PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""What the certificate library raises for an irregular certificate. It is stricter than OpenSSL, and parses
most fields only when they are used."""

_DER_STARTS: Final = (b"\x30\x81", b"\x30\x82", b"\x30\x83", b"\x30\x84")
"""The first bytes of a DER sequence of 128 bytes or more, which every signed revocation list is. No text
begins with these bytes."""

Serial = tuple[bytes, int]
"""Identifies a certificate: its issuer's name in DER, and its serial number."""


class ListVersion(NamedTuple):
    """Distinguishes a revocation list from earlier and later lists of the same CA."""

    issuer: bytes
    issued_s: int
    entries: int


class Revoked(NamedTuple):
    """The certificates that one CA has revoked, and when the CA issued its latest list."""

    serials: frozenset[Serial] = frozenset()
    issued_s: int = 0

    def joined(self, other: Revoked) -> Revoked:
        return Revoked(self.serials | other.serials, max(self.issued_s, other.issued_s))


@dataclass(frozen=True, slots=True)
class Revocations:
    """All revoked certificates, and the earliest next-update time of the revocation lists."""

    serials: frozenset[Serial] = frozenset()
    next_update: datetime | None = None
    versions: tuple[ListVersion, ...] = ()
    by_ca: Mapping[bytes, Revoked] = field(default_factory=dict, hash=False)
    """The revocations of each trusted CA, by the id of the CA's key."""
    unlisted: int = 0
    """How many of `serials` the file no longer lists."""

    def succeeding(self, former: Revocations, *, may_shrink: bool) -> Revocations:
        """Return these revocations, plus the revocations in `former` whose CAs are still trusted. With
        `may_shrink`, a CA's newer list replaces its former list instead of being merged with it."""
        by_ca = {}
        for key_id, new in self.by_ca.items():
            old = former.by_ca.get(key_id, Revoked())
            by_ca[key_id] = new if may_shrink and new.issued_s > old.issued_s else new.joined(old)
        serials = self.serials.union(*(revoked.serials for revoked in by_ca.values()))
        return replace(self, serials=serials, by_ca=by_ca, unlisted=len(serials - self.serials))


@dataclass(frozen=True, slots=True)
class Material:
    """Loaded certificate files. `credentials` are passed to TLS; the other fields describe the program's own
    certificate. `identity` is None for an ordinary certificate."""

    credentials: TlsCredentials
    identity: Identity | None
    serial: Serial
    not_before: datetime
    not_after: datetime
    revocations: Revocations
    ca_validity: tuple[datetime, datetime] | None = None
    """The validity period of the trusted CA that expires last. Any CA that expires earlier is being phased
    out."""
    has_identity_uri: bool = False
    """True if `identity` comes from a URI, not from the common name."""
    distrust: str = ""
    """Why the program's own CAs do not accept its certificate; empty if they do."""
    incompatibilities: tuple[str, ...] = ()
    """Reasons why other programs may refuse this certificate, or this program may refuse theirs. Each reason
    names the file concerned."""


def load(
    files: CertificateFiles, usages: Collection[Usage], now: datetime, *, needs_identity: bool = True
) -> Material:
    """Load and validate the files. Raises CertificateRefused."""
    key = read_key(files.key, trusts_directory=not needs_identity and _is_ordinary(files.certificate))
    chain = read_pem(files.certificate, CERTIFICATE)
    certificate = _own_certificate(files.certificate, chain)
    _check_key_matches(files.certificate, files.key, certificate, key)
    _check_time(files.certificate, certificate, now)
    for usage in usages:
        _check_usage(files.certificate, certificate, usage)
    identity, has_identity_uri = None, False
    try:
        identity = identity_of(certificate)
        with suppress(NoIdentity):
            has_identity_uri = identity == identity_of(certificate, needs_uri=True)
    except ValueError as error:
        if needs_identity or not isinstance(error, NoIdentity):
            text = f"{files.certificate}: {error}; see clientctl certs issue --help"
            raise CertificateRefused(text) from None
    ca_bundle, trusted_cas = _read_ca_file(files.ca_file)
    incompatibilities = _incompatibilities(files.certificate, certificate, trusted_cas, usages)
    # The certificates of `clientctl certs` all have key ids.
    if identity is None and (ambiguity := ambiguity_in(trusted_cas)):
        incompatibilities.append(f"{files.ca_file}: {ambiguity}")
    protocols = files.protocols.usable_with(is_rsa_key=isinstance(certificate.public_key(), RSAPublicKey))
    if protocols.oldest != files.protocols.oldest:
        incompatibilities.append(
            f"{files.certificate}: none of --cipher-suites is compatible with its key, so only TLS 1.3 is "
            "allowed"
        )
    credentials = TlsCredentials(chain, key, ca_bundle, protocols)
    with _refused_on_ssl_error(files.certificate, files.ca_file, credentials):
        distrust = try_credentials(credentials)
    distrust_as_server = distrust.as_server if Usage.SERVING in usages else ""
    distrust_as_client = distrust.as_client if Usage.CALLING in usages else ""
    longest_valid_ca = max(trusted_cas, key=lambda ca: ca.not_valid_after_utc, default=None)
    return Material(
        ca_validity=(longest_valid_ca.not_valid_before_utc, longest_valid_ca.not_valid_after_utc)
        if longest_valid_ca
        else None,
        credentials=credentials,
        distrust=distrust_as_server or distrust_as_client,
        incompatibilities=tuple(incompatibilities),
        identity=identity,
        has_identity_uri=has_identity_uri,
        serial=serial_of(certificate),
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        revocations=_read_revocations(files.revoked, trusted_cas) if files.revoked else Revocations(),
    )


def load_revocations(files: CertificateFiles, in_use: Material) -> Revocations:
    """Load only the revocation lists, for the CAs in use. Raises CertificateRefused."""
    if files.revoked is None or files.ca_file is None:
        return in_use.revocations
    return _read_revocations(
        files.revoked, _parse_certificates(files.ca_file, in_use.credentials.ca_bundle or b"")
    )


def load_caller(ca_file: Path | None, certificate: Path | None, key: Path | None) -> TlsCredentials:
    """Load a client's credentials for any etcd-compatible server; no raftd identity is required. Raises
    CertificateRefused."""
    ca_bundle, _ = _read_ca_file(ca_file)
    credentials = TlsCredentials(ca_bundle=ca_bundle)
    if certificate is not None and key is not None:
        key_pem, chain = read_key(key), read_pem(certificate, CERTIFICATE)
        own = _own_certificate(certificate, chain)
        _check_key_matches(certificate, key, own, key_pem)
        _check_time(certificate, own, datetime.now(UTC))
        _check_usage(certificate, own, Usage.CALLING)
        credentials = credentials._replace(chain=chain, key=key_pem)
    with _refused_on_ssl_error(certificate, ca_file, credentials):
        client_context(credentials)
    return credentials


def incompatibilities_of_caller(ca_file: Path | None, certificate: Path) -> list[str]:
    """Return why raftd refuses a client's certificate that etcd accepts. Raises CertificateRefused."""
    own = _own_certificate(certificate, read_pem(certificate, CERTIFICATE))
    _, trusted_cas = _read_ca_file(ca_file)
    return _incompatibilities(certificate, own, trusted_cas, [Usage.CALLING])


def identity_of(certificate: x509.Certificate, *, needs_uri: bool = False) -> Identity:
    """Return a certificate's identity. Unless `needs_uri` is set, the identity may also be in the common
    name. Raises NoIdentity, or ValueError if the identity is malformed."""
    with suppress(x509.ExtensionNotFound, NoIdentity):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return Identity.of(names.get_values_for_type(x509.UniformResourceIdentifier))
    # Some issuers, such as Helm, cannot write URIs.
    name = common_name_of(certificate)
    return Identity.of([name] if name.startswith(f"{SCHEME}://") and not needs_uri else [])


def common_name_of(certificate: x509.Certificate) -> str:
    """Return the last common name, which is the one that etcd uses; empty if there is none."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""


def serial_of(certificate: x509.Certificate) -> Serial:
    return certificate.issuer.public_bytes(), certificate.serial_number


def parse_certificate(pem: bytes) -> x509.Certificate:
    """Return the first certificate of a PEM file. Raises one of `PARSE_ERRORS`."""
    return x509.load_pem_x509_certificate(plain_pem(pem, CERTIFICATE))


def is_still_trusted(pem: bytes, former: bytes, present: bytes) -> bool:
    """True if the `present` CAs are certain to accept a certificate that the `former` CAs accepted.

    Intermediate CAs are visible only during a handshake. So a certificate that was issued by an intermediate
    counts as trusted only if all former CAs are still present.
    """
    with suppress(*PARSE_ERRORS):
        certificate = parse_certificate(pem)
        former_cas = list(map(x509.load_pem_x509_certificate, pem_blocks(former)))
        present_cas = list(map(x509.load_pem_x509_certificate, pem_blocks(present)))
        if certificate in present_cas or set(map(_key_id, former_cas)) <= set(map(_key_id, present_cas)):
            return True
        for ca in present_cas:
            with suppress(InvalidSignature, *PARSE_ERRORS):
                certificate.verify_directly_issued_by(ca)
                return True
    return False


def validity_error(not_before: datetime, not_after: datetime, now: datetime) -> str:
    """Return why a certificate is not valid at `now`; empty if it is."""
    if now < not_before:
        return f"it is not valid before {as_text(not_before)}"
    if now > not_after:
        return f"it expired at {as_text(not_after)}"
    return ""


def as_text(when: datetime) -> str:
    return when.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


# Reading.


@contextmanager
def _refused_on_ssl_error(
    certificate: Path | None, ca_file: Path | None, credentials: TlsCredentials
) -> Iterator[None]:
    """Convert an OpenSSL error in the block into a CertificateRefused that names the offending file."""
    try:
        yield
    except ssl.SSLError as error:
        path = certificate
        try:
            client_context(TlsCredentials(ca_bundle=credentials.ca_bundle))
        except ssl.SSLError:
            path = ca_file
        raise CertificateRefused(f"{path} cannot be used for TLS: {explained(error)}; reissue it") from None


def _read_ca_file(path: Path | None) -> tuple[bytes | None, list[x509.Certificate]]:
    """Return the file's PEM and its certificates; None and no certificates without a file."""
    if path is None:
        return None, []
    pem = read_pem(path, CERTIFICATE)
    return pem, _parse_certificates(path, pem)


def _is_ordinary(path: Path) -> bool:
    """True if the file holds a certificate without a raftd identity."""
    try:
        identity_of(parse_certificate(path.read_bytes()))
    except (OSError, *PARSE_ERRORS) as error:
        return isinstance(error, NoIdentity)
    return False


def _parse_certificates(path: Path, pem: bytes) -> list[x509.Certificate]:
    certificates: list[x509.Certificate] = []
    for block in pem_blocks(pem):
        with _refused_if_malformed(path, f"certificate {len(certificates) + 1}"):
            certificates.append(x509.load_pem_x509_certificate(block))
    if not certificates:
        raise CertificateRefused(f"{path} does not contain a PEM certificate")
    return certificates


def _own_certificate(path: Path, chain: bytes) -> x509.Certificate:
    """Return the first certificate of a chain, once all its fields have been parsed."""
    certificate = _parse_certificates(path, chain)[0]
    with _refused_if_malformed(path, "certificate 1"):
        _ = certificate.subject, certificate.issuer, certificate.extensions, certificate.public_key()
    return certificate


@contextmanager
def _refused_if_malformed(path: Path, part: str) -> Iterator[None]:
    try:
        yield
    except PARSE_ERRORS as error:
        raise CertificateRefused(f"{path}: {part} is malformed ({error}); reissue it") from None


def _check_key_matches(path: Path, key_path: Path, certificate: x509.Certificate, key: bytes) -> None:
    try:
        private_key = serialization.load_pem_private_key(key, password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise CertificateRefused(f"{key_path} does not contain an unencrypted PEM key") from None
    der_format = (serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    if private_key.public_key().public_bytes(*der_format) != certificate.public_key().public_bytes(
        *der_format
    ):
        is_copy_from_systemd = not os.access(key_path, os.R_OK)
        remedy = (
            "restart the service: systemd only passes keys to it at startup"
            if is_copy_from_systemd
            else "use a matching certificate and key"
        )
        raise CertificateRefused(f"{key_path} is not the key for {path}; {remedy}")


def _check_time(path: Path, certificate: x509.Certificate, now: datetime) -> None:
    if why := validity_error(certificate.not_valid_before_utc, certificate.not_valid_after_utc, now):
        if now < certificate.not_valid_before_utc:
            raise NotValidYet(f"{path}: {why}; is this machine's clock behind?")
        raise CertificateRefused(
            f"{path}: {why}; renew it (if clientctl issued it: sudo systemctl start raftd-renewal, on the "
            "machine that has the CAs)"
        )


def _check_usage(path: Path, certificate: x509.Certificate, usage: Usage) -> None:
    try:
        purposes = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return  # no restriction
    if _PURPOSES[usage] not in purposes and ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE not in purposes:
        side = "the server's" if usage is Usage.SERVING else "the client's"
        raise CertificateRefused(
            f"{path} cannot be used for {side} side of a connection; use a different certificate"
        )


def _incompatibilities(
    path: Path,
    certificate: x509.Certificate,
    ca_certificates: list[x509.Certificate],
    usages: Collection[Usage],
) -> list[str]:
    by_usage = [
        incompatibilities_of(certificate, ca_certificates, is_client=usage is Usage.CALLING)
        for usage in usages
    ]
    return [
        f"{path} may be rejected by OpenSSL, and therefore by raftd: {incompatibility}"
        for incompatibility in dict.fromkeys(itertools.chain(*by_usage))
    ]


def _read_revocations(path: Path, ca_certificates: list[x509.Certificate]) -> Revocations:
    """Read the revocation lists: any number in PEM, or one in DER as cfssl writes it. Each must be signed by
    one of the CAs."""
    content = read_file(path)
    pem_lists = [] if content.startswith(_DER_STARTS) else blocks_of(path, content, REVOCATION_LIST)
    by_ca = {}
    for ca in ca_certificates:
        with suppress(*PARSE_ERRORS):  # a CA that cannot be parsed cannot sign a list either
            by_ca[_key_id(ca)] = Revoked()
    next_updates = []
    versions = []
    for encoded_list in pem_lists or [content]:
        try:
            revocation_list = (
                x509.load_pem_x509_crl(encoded_list) if pem_lists else x509.load_der_x509_crl(encoded_list)
            )
            issuer = revocation_list.issuer.public_bytes()
            serial_numbers = [revoked.serial_number for revoked in revocation_list]
        except PARSE_ERRORS:
            raise CertificateRefused(
                f"{path} is not a certificate revocation list in PEM or DER format"
            ) from None
        signer = next((ca for ca in ca_certificates if _is_signed_by(revocation_list, ca)), None)
        if signer is None:
            raise CertificateRefused(f"{path} is not signed by one of the trusted CAs")
        version = version_of(revocation_list, signer)
        versions.append(version)
        listed = Revoked(frozenset((issuer, number) for number in serial_numbers), version.issued_s)
        by_ca[version.issuer] = by_ca[version.issuer].joined(listed)
        if revocation_list.next_update_utc is not None:
            next_updates.append(revocation_list.next_update_utc)
    serials = frozenset(serial for revoked in by_ca.values() for serial in revoked.serials)
    return Revocations(serials, min(next_updates, default=None), tuple(versions), by_ca)


def version_of(revocation_list: x509.CertificateRevocationList, ca: x509.Certificate) -> ListVersion:
    return ListVersion(_key_id(ca), int(revocation_list.last_update_utc.timestamp()), len(revocation_list))


def _key_id(ca: x509.Certificate) -> bytes:
    """Return the id of a CA's key. A CA and its successor have the same name, so only their keys tell them
    apart."""
    return x509.SubjectKeyIdentifier.from_public_key(ca.public_key()).digest


def _is_signed_by(revocation_list: x509.CertificateRevocationList, ca: x509.Certificate) -> bool:
    try:
        if revocation_list.issuer != ca.subject:
            return False
        # The type of `public_key` includes keys that cannot sign, which a CA does not have.
        return bool(revocation_list.is_signature_valid(ca.public_key()))  # type: ignore[arg-type]
    except (InvalidSignature, *PARSE_ERRORS):
        return False
