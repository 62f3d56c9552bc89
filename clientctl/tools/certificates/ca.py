"""A certificate authority: issues certificates and signs revocation lists."""

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from raftd.shared.tls.identity import Identity

DAYS_MAX: Final = 100 * 365
BACKDATED: Final = timedelta(minutes=5)
"""New certificates are backdated by this much, to allow for clock skew."""


class CertificatesRefused(Exception):
    """A certificate operation was refused. The text is a one-line message for the user."""


@dataclass(frozen=True, slots=True)
class Period:
    """A certificate's validity period."""

    start: datetime
    end: datetime

    @classmethod
    def from_now(cls, days: float) -> Period:
        """Return a period from now until `days` days from now. Raises CertificatesRefused."""
        if not 0 < days <= DAYS_MAX:
            raise CertificatesRefused(
                f"a lifetime of {days:g} days is not allowed; give 0 to {DAYS_MAX} days"
            )
        now = datetime.now(UTC).replace(microsecond=0)
        return cls(now - BACKDATED, now + timedelta(days=days))


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A CA certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def make(cls, name: str, period: Period) -> CertificateAuthority:
        """Create a self-signed CA."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _common_name(name)
        builder = _builder(subject, subject, key.public_key(), period)
        for extension, critical in (
            (x509.BasicConstraints(ca=True, path_length=0), True),
            (_key_usage(key_cert_sign=True, crl_sign=True), True),
            (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
        ):
            builder = builder.add_extension(extension, critical)
        return cls(builder.sign(key, hashes.SHA256()), key)

    def issue(
        self,
        identity: Identity,
        hosts: Iterable[str],
        purposes: Sequence[x509.ObjectIdentifier],
        period: Period,
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        """Issue a certificate and its key. The certificate expires no later than the CA. Its common
        name is the identity's user, or else its name.

        Raises CertificatesRefused if the CA has expired.
        """
        period = self._within_lifetime(period)
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = self.certificate.subject
        builder = _builder(_common_name(identity.user or identity.name), issuer, key.public_key(), period)
        names = [x509.UniformResourceIdentifier(str(identity)), *map(general_name, hosts)]
        ca_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        for extension, critical in (
            (x509.BasicConstraints(ca=False, path_length=None), True),
            (_key_usage(digital_signature=True), True),
            (x509.ExtendedKeyUsage(purposes), False),
            (x509.SubjectAlternativeName(names), False),
            (ca_key_id, False),
        ):
            builder = builder.add_extension(extension, critical)
        return builder.sign(self.key, hashes.SHA256()), key

    def extend(self, old: x509.Certificate, period: Period, serial: int, host: str = "") -> x509.Certificate:
        """Return a certificate like `old`, with the same key, for another period and also for `host`. Raises
        CertificatesRefused if this CA did not issue `old`, or has expired."""
        try:
            old.verify_directly_issued_by(self.certificate)
        except ValueError, TypeError, InvalidSignature:
            raise CertificatesRefused("it was issued by another CA") from None
        period = self._within_lifetime(period)
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), serial, period.start, period.end
        )
        for extension in old.extensions:
            value = extension.value
            if host and isinstance(value, x509.SubjectAlternativeName):
                value = x509.SubjectAlternativeName(dict.fromkeys([*value, general_name(host)]))
            builder = builder.add_extension(value, extension.critical)
        return builder.sign(self.key, hashes.SHA256())

    def _within_lifetime(self, period: Period) -> Period:
        end = self.certificate.not_valid_after_utc
        if end <= max(period.start, datetime.now(UTC)):
            raise CertificatesRefused(
                f"the CA expired at {end:%Y-%m-%dT%H:%M:%SZ}; create new CAs with clientctl setup in "
                "another directory"
            )
        return Period(period.start, min(period.end, end))

    def revoke(self, serials: Iterable[int], now: datetime) -> x509.CertificateRevocationList:
        """Return a signed certificate revocation list.

        It is valid for as long as the CA, because it is only replaced at the next revocation.
        """
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.certificate.subject)
            .last_update(now)
            .next_update(self.certificate.not_valid_after_utc)
        )
        for serial in sorted(set(serials)):
            revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
            builder = builder.add_revoked_certificate(revoked)
        return builder.sign(self.key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, period: Period
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(period.start)
        .not_valid_after(period.end)
    )


def _common_name(text: str) -> x509.Name:
    """Return a common name, truncated to 64 bytes: X.509 allows 64 characters, but the library counts
    bytes."""
    truncated = text.encode()[:64].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, truncated)])


def _key_usage(
    *, digital_signature: bool = False, key_cert_sign: bool = False, crl_sign: bool = False
) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=key_cert_sign,
        crl_sign=crl_sign,
        encipher_only=False,
        decipher_only=False,
    )


def general_name(host: str) -> x509.GeneralName:
    """Return the subject alternative name for a host. Raises CertificatesRefused."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        pass  # not an IP address, so a DNS name
    if not host or any(character in host for character in "/:@ ") or not host.isascii():
        raise CertificatesRefused(f"{host!r} is neither an IP address nor a host name (without port)")
    return x509.DNSName(host)
