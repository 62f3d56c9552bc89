"""Certificates as other people's tools issue them, valid and invalid."""

import ipaddress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM
CA = x509.BasicConstraints(ca=True, path_length=None)
LOOPBACK = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])


@dataclass
class Issued:
    certificate: x509.Certificate
    key: object
    issuer: Issued | None

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(PEM)

    def write(self, stem: Path) -> tuple[str, str]:
        """Write the certificate with its intermediates, and its key. Return the two paths."""
        chain, link = self.pem, self.issuer
        while link is not None and link.issuer is not None:
            chain, link = chain + link.pem, link.issuer
        form = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        stem.with_suffix(".crt").write_bytes(chain)
        stem.with_suffix(".key").touch(0o600)
        stem.with_suffix(".key").write_bytes(self.key.private_bytes(PEM, *form))
        return str(stem.with_suffix(".crt")), str(stem.with_suffix(".key"))


def issue(name, issuer, *extensions, key=None, days=(-1, 30), with_key_ids=True) -> Issued:
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    signer = issuer.key if issuer else key
    if with_key_ids:
        extensions += (
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        )
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        *(datetime.now(UTC) + timedelta(days=day) for day in days),
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=extension is CA)
    return Issued(builder.sign(signer, hashes.SHA256()), key, issuer)


def named(*names):
    return x509.SubjectAlternativeName(map(x509.DNSName, names))


def rsa_key(bits=2048):
    return rsa.generate_private_key(65537, bits)


ROOT = issue("root", None, CA)
COMPANY = issue("company", None, CA)
TEAM, OTHER_TEAM = issue("team", COMPANY, CA), issue("other team", COMPANY, CA)
OLD, NEW = issue("rotated", None, CA), issue("rotated", None, CA)
EXPIRED = issue("expired", None, CA, days=(-2, -1))
TRUSTED = b"".join(ca.pem for ca in (ROOT, TEAM, OLD, NEW, EXPIRED))

ENCIPHERS = x509.KeyUsage(False, False, True, True, False, False, False, False, False)
ANY_PURPOSE = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE])
SERVES = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CALLS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


def of_either_side(*more):
    """Return the cases for clients and servers alike, each with the extensions `more`."""
    return {
        "ordinary": (True, issue("a", ROOT, *more)),
        "RSA": (True, issue("a", ROOT, *more, key=rsa_key())),
        "Ed25519": (True, issue("a", ROOT, *more, key=ed25519.Ed25519PrivateKey.generate())),
        "no key ids": (True, issue("a", ROOT, *more, with_key_ids=False)),
        "below an intermediate": (True, issue("a", issue("branch", ROOT, CA), *more)),
        "of the trusted intermediate": (True, issue("a", TEAM, *more)),
        "of the second CA of one name": (True, issue("a", NEW, *more)),
        "same name as its CA, with key ids": (True, issue("root", ROOT, *more)),
        "expired": (False, issue("a", ROOT, *more, days=(-2, -1))),
        "not valid yet": (False, issue("a", ROOT, *more, days=(1, 2))),
        "of an expired CA": (False, issue("a", EXPIRED, *more)),
        "of another CA": (False, issue("a", issue("root", None, CA), *more)),
        "self-signed": (False, issue("a", None, *more)),
        "signed by a leaf": (False, issue("a", issue("leaf", ROOT), *more)),
        "of the intermediate's sibling": (False, issue("a", OTHER_TEAM, *more)),
        "of the intermediate's root": (False, issue("a", COMPANY, *more)),
        "two CAs with the same name": (None, issue("a", NEW, *more, with_key_ids=False)),
        "same name as its CA": (None, issue("root", ROOT, *more, with_key_ids=False)),
        "anyExtendedKeyUsage": (None, issue("a", ROOT, ANY_PURPOSE, *more)),
        "RSA key of 1,024 bits": (None, issue("a", ROOT, *more, key=rsa_key(1024))),
    }


# The verdict is True if both must accept the certificate, False if both must refuse it, and None for a
# documented difference.
OF_CLIENTS = {
    **of_either_side(),
    "for clients": (True, issue("a", ROOT, CALLS)),
    "for servers": (False, issue("a", ROOT, SERVES)),
    "without digitalSignature": (None, issue("a", ROOT, ENCIPHERS, key=rsa_key())),
}
OF_SERVERS = {
    **{case: (*found, "db") for case, found in of_either_side(named("db")).items()},
    "for clients": (False, issue("a", ROOT, named("db"), CALLS), "db"),
    "only keyEncipherment": (True, issue("a", ROOT, named("db"), ENCIPHERS, key=rsa_key()), "db"),
    "only a common name": (None, issue("db", ROOT), "db"),
    "a wildcard as common name": (False, issue("*.db.test", ROOT), "n0.db.test"),
    "a common name beside another name": (False, issue("db", ROOT, named("web")), "db"),
    "an address": (True, issue("a", ROOT, LOOPBACK), "127.0.0.1"),
    "another address": (False, issue("a", ROOT, LOOPBACK), "127.0.0.2"),
    **{
        f"{name} for {host}": (verdict, issue("a", ROOT, named(name)), host)
        for name, host, verdict in (
            ("n0.db.test", "n0.db.test.", True),
            ("n0.db.test.", "n0.db.test.", True),
            ("N0.db.test", "n0.DB.test", True),
            ("*.db", "n0.db", True),
            ("*.db", "n0.db.", True),
            ("*.db.test", "n0.db.test", True),
            ("n0.db.test.", "n0.db.test", False),
            ("n0.db", "n1.db", False),
            ("*.db", "db", False),
            ("*.db", "a.n0.db", False),
            ("*.db", "n0.xdb", False),
            ("n*.db.test", "n0.db.test", False),
            ("n0.*.test", "n0.db.test", False),
            ("127.0.0.1", "127.0.0.1", False),
            ("*.0.0.1", "127.0.0.1", False),
        )
    },
}
