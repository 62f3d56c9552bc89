"""Validates the host of an address. This module avoids slow imports."""

from typing import Final

_LABEL_CHARACTERS_MAX: Final = 63


def checked_host(host: str) -> str:
    """Return a host as it is written before ":PORT". Only an IPv6 address keeps its brackets: manifests for
    both IP versions put them around any address. Raises ValueError."""
    is_bracketed = host.startswith("[") and host.endswith("]")
    name = host[1:-1] if is_bracketed else host
    if not name.isprintable() or any(character in name for character in "[]/@?# "):
        raise ValueError(host)
    if ":" in name and is_bracketed:
        import ipaddress

        ipaddress.IPv6Address(name)
        return host
    if not name.isascii():
        checked_host(name.encode("idna").decode())
    if ":" in name or not all(
        0 < len(label) <= _LABEL_CHARACTERS_MAX for label in name.removesuffix(".").split(".")
    ):
        raise ValueError(host)
    return name
