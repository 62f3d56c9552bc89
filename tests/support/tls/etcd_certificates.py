"""Ordinary etcd certificates from a private CA, as openssl, cfssl and kubeadm make them."""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from clientctl.tools.certificates.ca import general_name
from tests.support.tls.certificates import CALLING, SERVING, period

PEM = serialization.Encoding.PEM
NAMES = {
    "CN": NameOID.COMMON_NAME,
    "O": NameOID.ORGANIZATION_NAME,
    "L": NameOID.LOCALITY_NAME,
    "C": NameOID.COUNTRY_NAME,
}


@dataclass(frozen=True)
class Tool:
    """What makes certificates: the kind of its keys, and their form in PEM."""

    is_rsa: bool
    key_format: serialization.PrivateFormat

    def make_key(self) -> Any:
        return (
            rsa.generate_private_key(65537, 2048) if self.is_rsa else ec.generate_private_key(ec.SECP256R1())
        )


TOOLS = {
    "openssl": Tool(is_rsa=False, key_format=serialization.PrivateFormat.PKCS8),
    "cfssl": Tool(is_rsa=False, key_format=serialization.PrivateFormat.TraditionalOpenSSL),
    "kubeadm": Tool(is_rsa=True, key_format=serialization.PrivateFormat.TraditionalOpenSSL),
}


class EtcdCa:
    """A CA for servers and clients alike. Files are written to `directory`: `ca.crt`, `NAME.crt` and
    `NAME.key`."""

    def __init__(self, directory: Path, tool: Tool) -> None:
        self.directory = directory
        self._tool = tool
        self._key = tool.make_key()
        self._name = self._subject({"CN": "etcd-ca"})
        directory.mkdir(parents=True, exist_ok=True)
        builder = self._builder(self._name, self._key)
        ca = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        self.path = directory / "ca.crt"
        self.path.write_bytes(ca.sign(self._key, hashes.SHA256()).public_bytes(PEM))

    def issue(
        self,
        name: str,
        subject: dict[str, str],
        *,
        hosts: Sequence[str] = (),
        uris: Sequence[str] = (),
        purposes: Sequence[x509.ObjectIdentifier] = (CALLING,),
        **valid: float,
    ) -> x509.Certificate:
        key = self._tool.make_key()
        builder = self._builder(self._subject(subject), key, **valid)
        if names := [*map(general_name, hosts), *map(x509.UniformResourceIdentifier, uris)]:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        if purposes:
            builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        (self.directory / f"{name}.crt").write_bytes(certificate.public_bytes(PEM))
        path = self.directory / f"{name}.key"
        path.touch(0o600)
        path.write_bytes(key.private_bytes(PEM, self._tool.key_format, serialization.NoEncryption()))
        return certificate

    def issue_server(self, name: str = "server") -> x509.Certificate:
        """As kubeadm makes that of an etcd."""
        hosts = ("localhost", "n1", "127.0.0.1", "::1")
        return self.issue(name, {"CN": "n1"}, hosts=hosts, purposes=(SERVING, CALLING))

    def revoke(self, path: Path, *certificates: x509.Certificate, encoding: Any = PEM) -> None:
        valid = period()
        builder = x509.CertificateRevocationListBuilder().issuer_name(self._name)
        builder = builder.last_update(valid.start).next_update(valid.end)
        for certificate in certificates:
            revoked = x509.RevokedCertificateBuilder().serial_number(certificate.serial_number)
            builder = builder.add_revoked_certificate(revoked.revocation_date(valid.start).build())
        path.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(encoding))

    def flags(self, name: str, *flags: str) -> list[str]:
        """Return these flags with the files of a certificate: its own, its key, and the CA."""
        files = (self.directory / f"{name}.crt", self.directory / f"{name}.key", self.path)
        return [part for flag, file in zip(flags, files, strict=False) for part in (flag, str(file))]

    def _builder(self, subject: x509.Name, key: Any, **valid: float) -> x509.CertificateBuilder:
        times = period(**valid)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(times.start)
            .not_valid_after(times.end)
        )

    @staticmethod
    def _subject(subject: dict[str, str]) -> x509.Name:
        """Like cfssl, this does not check the lengths of the values."""
        with warnings.catch_warnings(action="ignore"):
            return x509.Name(
                [x509.NameAttribute(NAMES[key], value, _validate=False) for key, value in subject.items()]
            )
