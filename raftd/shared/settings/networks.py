"""Lists of networks that an operator configures, such as those on which plaintext is allowed in addition to
loopback."""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

Networks = tuple[IPv4Network | IPv6Network, ...]

PRIVATE: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
"""What the word `private` stands for (RFC 1918 and RFC 4193)."""
OUTSIDE_TEXT: Final = "is outside the networks that allow plaintext"


def parse_networks(value: str | Iterable[str]) -> Networks:
    """Parse networks, in a list or separated by commas. Raises ValueError with what is expected."""
    listed = value if isinstance(value, str) else ",".join(map(str, value))
    words = [word for part in listed.lower().split(",") if (word := part.strip())]
    try:
        expanded = [network for word in words for network in (PRIVATE if word == "private" else (word,))]
        return tuple(dict.fromkeys(ip_network(network, strict=False) for network in expanded))
    except ValueError:
        raise ValueError("private, or networks such as 172.18.0.0/16, separated by commas") from None


def allows(networks: Networks, address: str) -> bool:
    """True if an IP address is in one of the networks, or on loopback. Raises ValueError for a host name."""
    ip = _unmapped(address)
    # A connection to 0.0.0.0 goes to loopback.
    return ip.is_loopback or ip.is_unspecified or contains(networks, address)


def contains(networks: Networks, address: str) -> bool:
    """True if an IP address is in one of the networks. Raises ValueError for a host name."""
    ip = _unmapped(address)
    return any(ip in network for network in networks)


def _unmapped(address: str) -> IPv4Address | IPv6Address:
    ip = ip_address(address)
    return (ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else ip


def may_dial(networks: Networks, host: str) -> bool:
    """False if a plaintext connection to this non-loopback host is certainly not allowed. For a host name,
    the resolved addresses are checked later, at each connection."""
    try:
        return bool(networks) and allows(networks, host)
    except ValueError:
        return True
