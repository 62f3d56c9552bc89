"""Matches a host against the names in a certificate, by Go's rules.

OpenSSL verifies the chain, but its own name check refuses two forms that etcd accepts: a host with a final
dot, and a wildcard directly below a name of one label, such as `*.db`.
"""

import ipaddress
import ssl
from collections.abc import Iterable
from typing import Any, Final

_HOSTNAME_MISMATCH: Final = 62
_IP_ADDRESS_MISMATCH: Final = 64
"""OpenSSL's X509_V_ERR codes."""


def indicated_name(host: str) -> str:
    """Return the server name to send in the TLS ClientHello, which must have no final dot (RFC 6066)."""
    return host.removesuffix(".")


def check_server_name(session: ssl.SSLObject | ssl.SSLSocket, host: str) -> None:
    """Raise ssl.SSLCertVerificationError unless the server's verified certificate is valid for `host`."""
    try:
        if is_valid_for(host, *_names_in(session.getpeercert() or {})):
            return
    except ValueError:
        pass  # a name that cannot be decoded matches nothing
    is_name = _address(host) is None
    kind, code = ("Hostname", _HOSTNAME_MISMATCH) if is_name else ("IP address", _IP_ADDRESS_MISMATCH)
    error = ssl.SSLCertVerificationError(1, f"{kind} mismatch, certificate is not valid for {host!r}.")
    # The class has no defaults for these: `ssl` sets them on each error that it raises.
    error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
    error.verify_code, error.verify_message = code, str(error.strerror)
    raise error


def is_valid_for(host: str, addresses: Iterable[str], names: Iterable[str]) -> bool:
    """True if a certificate with these IP addresses and DNS names is valid for `host`."""
    if (address := _address(host)) is not None:
        return address in map(_address, addresses)
    host = host.lower() if host.isascii() else host.encode("idna").decode()
    label, _, parent = indicated_name(host).partition(".")
    wildcards = [f"*.{parent}"] if label and parent else []
    return not {host, indicated_name(host), *wildcards}.isdisjoint(
        name.lower() for name in names if name.isascii()
    )


def canonical_host(host: str) -> str:
    """Return an IP address in its canonical form, and any other text unchanged."""
    return _address(host) or host


def _address(host: str) -> str | None:
    try:
        address = ipaddress.ip_address(host.strip().partition("%")[0])
    except ValueError:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address)


def _names_in(certificate: dict[str, Any]) -> tuple[list[str], list[str]]:
    """Return the IP addresses and the DNS names. The common names count only if there is no alternative name
    of any kind (RFC 6125, 6.4.4), and never as wildcards, which a CA's name constraints would not
    cover."""
    alternatives = certificate.get("subjectAltName", ())
    if not alternatives:
        subject = [attribute for part in certificate.get("subject", ()) for attribute in part]
        return [], [value for kind, value in subject if kind == "commonName" and "*" not in value]
    addresses = [value for kind, value in alternatives if kind == "IP Address"]
    return addresses, [value for kind, value in alternatives if kind == "DNS"]
