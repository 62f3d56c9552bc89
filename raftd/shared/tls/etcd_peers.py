"""etcd's rules for a peer whose certificate has no raftd identity, such as those that kubeadm makes."""

import ipaddress
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import trio
from cryptography import x509

from raftd.shared.tls.loader import common_name_of, parse_certificate


@dataclass(frozen=True, slots=True)
class PeerRules:
    """What a certificate must have besides the signature of a trusted authority. An empty list allows all."""

    common_names: tuple[str, ...] = ()
    hostnames: tuple[str, ...] = ()
    checks_address: bool = True

    async def objection(self, pem: bytes, host: str) -> str:
        """Return why a connection from the IP address `host` is refused; empty if it is accepted."""
        certificate = parse_certificate(pem)
        addresses, names = _alternative_names(certificate)
        if self.common_names and (name := common_name_of(certificate)) not in self.common_names:
            return f"its common name {name!r} is not in --peer-cert-allowed-cn"
        if self.hostnames and not any(_ip(it) in addresses or _matches(it, names) for it in self.hostnames):
            return "it has none of the names in --peer-cert-allowed-hostname"
        if not self.checks_address or not (addresses or names):
            return ""
        if _ip(host) in addresses or await _resolves_to(names, host):
            return ""
        return f"it does not name the address {host}, from which the connection comes"


def _alternative_names(certificate: x509.Certificate) -> tuple[set[str], list[str]]:
    """Return the IP addresses and the DNS names."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set(), []
    addresses = {_ip(str(it)) for it in names.get_values_for_type(x509.IPAddress)}
    return addresses, [it.lower() for it in names.get_values_for_type(x509.DNSName)]


def _ip(host: str) -> str:
    """Return an IP address in its canonical form, and any other text unchanged."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str(getattr(address, "ipv4_mapped", None) or address)


def _matches(host: str, names: Iterable[str]) -> bool:
    host = host.lower().removesuffix(".")
    return host in names or f"*.{host.partition('.')[2]}" in names


async def _resolves_to(names: list[str], host: str) -> bool:
    """Return True if one of the names resolves to `host`. Wildcards are matched by a reverse lookup."""
    for name in names:
        with suppress(OSError, UnicodeError):  # a name that does not resolve matches nothing
            if name.startswith("*."):
                reverse, _ = await trio.socket.getnameinfo((_ip(host), 0), socket.NI_NAMEREQD)
                if _matches(reverse, [name]):
                    return True
            elif _ip(host) in {_ip(str(it[4][0])) for it in await trio.socket.getaddrinfo(name, None)}:
                return True
    return False
