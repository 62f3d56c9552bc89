"""Tells which addresses need no TLS."""

import ipaddress


def is_loopback(host: str) -> bool:
    """True if data for `host` surely stays on this machine. Names other than localhost are not looked up,
    because their meaning may change."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
