"""etcd's rules for a peer whose certificate has no raftd identity, such as those that kubeadm makes."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio
from cryptography import x509
lazy from dns.exception import DNSException
lazy from dns.resolver import Resolver

from raftd.shared.tls.host_names import canonical_host, is_valid_for
from raftd.shared.tls.loader import common_name_of, parse_certificate

REVERSE_LOOKUP_S: Final = 2.0
"""The timeout of a query for all reverse names of an address."""


@dataclass(frozen=True, slots=True)
class PeerRules:
    """What a certificate must have besides the signature of a trusted CA. An empty list allows all."""

    common_names: tuple[str, ...] = ()
    hostnames: tuple[str, ...] = ()
    checks_address: bool = True

    async def rejection_reason(self, pem: bytes, host: str) -> str:
        """Return why a connection from the IP address `host` is refused; empty if it is accepted."""
        certificate = parse_certificate(pem)
        addresses, names = _alternative_names(certificate)
        if self.common_names and (name := common_name_of(certificate)) not in self.common_names:
            return f"its common name {name!r} is not in --peer-cert-allowed-cn"
        if self.hostnames and not any(is_valid_for(name, addresses, names) for name in self.hostnames):
            return "it has none of the names in --peer-cert-allowed-hostname"
        if not self.checks_address or not (addresses or names):
            return ""
        if canonical_host(host) in addresses or await _resolves_to(names, host):
            return ""
        return f"it does not include the address {host}, which the connection comes from"


def _alternative_names(certificate: x509.Certificate) -> tuple[set[str], list[str]]:
    """Return the IP addresses and the DNS names."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set(), []
    addresses = {canonical_host(str(address)) for address in names.get_values_for_type(x509.IPAddress)}
    return addresses, [name.lower() for name in names.get_values_for_type(x509.DNSName)]


async def _resolves_to(names: list[str], host: str) -> bool:
    """Return True if one of the names resolves to `host`, or matches one of its reverse names."""
    address = canonical_host(host)
    for name in names:
        if not name.startswith("*."):
            with suppress(OSError, UnicodeError):  # a name that does not resolve matches nothing
                if address in {
                    canonical_host(str(found[4][0])) for found in await trio.socket.getaddrinfo(name, None)
                }:
                    return True
    return bool(names) and await trio.to_thread.run_sync(
        _has_reverse_name, address, names, abandon_on_cancel=True
    )


def _has_reverse_name(address: str, names: list[str]) -> bool:
    # As in etcd, a wildcard covers any number of labels here.
    suffixes = tuple(name[1:] for name in names if name.startswith("*."))
    found = (name.lower().removesuffix(".") for name in _reverse_names(address))
    return any(name in names or name.endswith(suffixes) for name in found)


def _reverse_names(address: str) -> Iterator[str]:
    """Yield all names of an address. Blocks."""
    try:
        name, aliases, _ = socket.gethostbyaddr(address)
    except OSError:
        return
    yield from (name, *aliases)
    # The C library returns only the first PTR record, and a pod has one for each Service that selects it.
    with suppress(DNSException):
        for record in Resolver().resolve_address(address, lifetime=REVERSE_LOOKUP_S):
            yield record.to_text()
