"""Recognizes loopback addresses, which need no TLS."""

import ipaddress


def is_loopback(host: str) -> bool:
    """True if traffic to `host` certainly stays on this machine. Names other than localhost are not resolved,
    because their addresses may change."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
