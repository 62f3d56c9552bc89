"""Finds certificates that Go accepts and OpenSSL refuses, and says how to reissue them.

OpenSSL cannot be made to accept them without switching a check off. etcd still accepts them, so they cause a
warning rather than an error. docs/guides/migrate.md lists them.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import ExtendedKeyUsageOID

_WITH_KEY_ID: Final = "reissue it with authorityKeyIdentifier=keyid"


def incompatibilities_of(
    certificate: x509.Certificate, ca_certificates: Sequence[x509.Certificate], *, is_client: bool
) -> Iterator[str]:
    """Yield each reason why OpenSSL refuses a certificate that etcd accepts, with its remedy."""
    key_id = _extension(certificate, x509.AuthorityKeyIdentifier)
    if key_id is None or key_id.key_identifier is None:
        if certificate.subject == certificate.issuer and not _is_self_signed(certificate):
            yield (
                "it has the same name as its CA, so it looks self-signed; reissue it with a different name"
            )
        elif certificate.issuer in ambiguous_names(ca_certificates):
            yield (
                f"several CAs have the same name, and it does not say which of them signed it; {_WITH_KEY_ID}"
            )
    usage = _extension(certificate, x509.KeyUsage)
    if usage and not (
        usage.digital_signature or usage.key_agreement or (usage.key_encipherment and not is_client)
    ):
        yield "its key usage lacks digitalSignature; reissue it with that usage"
    purposes = _extension(certificate, x509.ExtendedKeyUsage)
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH if is_client else ExtendedKeyUsageOID.SERVER_AUTH
    if purposes is not None and purpose not in purposes:
        name = "clientAuth" if is_client else "serverAuth"
        yield f"its extended key usage lacks {name}; reissue it with that usage"


def ambiguous_names(ca_certificates: Sequence[x509.Certificate]) -> list[x509.Name]:
    """Return the names that are shared by CAs with different keys. OpenSSL tries only one of the CAs with a
    given name, unless the certificate has the id of its CA's key."""
    keys: dict[x509.Name, set[bytes]] = {}
    for ca in ca_certificates:
        with suppress(Exception):  # the library cannot parse every CA that OpenSSL can
            key = x509.SubjectKeyIdentifier.from_public_key(ca.public_key()).digest
            keys.setdefault(ca.subject, set()).add(key)
    return [name for name, of_name in keys.items() if len(of_name) > 1]


def ambiguity_in(ca_certificates: Sequence[x509.Certificate]) -> str:
    """Return a warning if several of these CAs share a name; otherwise an empty string."""
    names = ", ".join(name.rfc4514_string() for name in ambiguous_names(ca_certificates))
    return names and (
        f"several CAs are named {names}, so a certificate without its CA's key ID may be rejected; if that "
        f"happens, {_WITH_KEY_ID}"
    )


def _extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _is_self_signed(certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(certificate)
    except InvalidSignature, TypeError, ValueError:
        return False
    return True
