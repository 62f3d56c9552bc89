"""Compares the CA certificates and the revocation lists in PEM texts.

`machines.ssh.remote` sends this module to machines with other releases, so it imports nothing of
ours.
"""

import re
from contextlib import suppress
from itertools import product
from typing import Any, Final

from cryptography import x509

_PEM: Final = re.compile("-----BEGIN [^-]+-----[^-]+-----END [^-]+-----")


def lists_by(ca_bundle: str, text: str) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a PEM text that one of the CAs has signed."""
    lists = []
    for pem, part in product(_PEM.findall(ca_bundle), _PEM.findall(text)):
        with suppress(ValueError, TypeError):  # a damaged part revokes nothing
            key: Any = x509.load_pem_x509_certificate(pem.encode()).public_key()
            if (revocation_list := x509.load_pem_x509_crl(part.encode())).is_signature_valid(key):
                lists.append(revocation_list)
    return lists


def revoked_by(ca_bundle: str, text: str) -> set[int]:
    """Return the serial numbers in `lists_by`."""
    return {
        revoked.serial_number for revocation_list in lists_by(ca_bundle, text) for revoked in revocation_list
    }


def drops_revocations(ca_bundle: str, installed: str, text: str) -> bool:
    """True if replacing the revocation lists `installed` with the lists in `text` would lose a revocation by
    a CA in `ca_bundle`."""
    return not revoked_by(ca_bundle, installed) <= revoked_by(ca_bundle, text)


def are_foreign(installed: str, ca_bundle: str) -> bool:
    """True if the PEM text `installed` contains CAs, and none of them has the same key as a CA in
    `ca_bundle`."""
    own, other = _keys(installed), _keys(ca_bundle)
    return bool(own) and not any(key in other for key in own)


def _keys(ca_bundle: str) -> list[object]:
    keys: list[object] = []
    for pem in _PEM.findall(ca_bundle):
        with suppress(ValueError, TypeError):  # ignore a damaged certificate
            keys.append(x509.load_pem_x509_certificate(pem.encode()).public_key())
    return keys
