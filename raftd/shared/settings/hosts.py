"""Validates, splits and joins addresses. This module avoids slow imports."""

from typing import Final
lazy import ipaddress

_LABEL_CHARACTERS_MAX: Final = 63


def checked_host(host: str) -> str:
    """Validate a host, and return it in the form that precedes ":PORT". Only an IPv6 address keeps its
    brackets; Kubernetes manifests that support both IP versions put brackets around every address. Raises
    ValueError."""
    is_bracketed = host.startswith("[") and host.endswith("]")
    name = host[1:-1] if is_bracketed else host
    if not name.isprintable() or any(character in name for character in "[]/@?# "):
        raise ValueError(host)
    if ":" in name and is_bracketed:
        ipaddress.IPv6Address(name)
        return host
    if not name.isascii():
        checked_host(name.encode("idna").decode())  # raises if the form that DNS will see is invalid
    if ":" in name or not all(
        0 < len(label) <= _LABEL_CHARACTERS_MAX for label in name.removesuffix(".").split(".")
    ):
        raise ValueError(host)
    return name


def split_address(address: str) -> tuple[str, int]:
    """Return the host of HOST:PORT, without brackets, and the port. Raises ValueError if there is no port."""
    host, _, port = address.rpartition(":")
    if not (port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) <= 65535):
        raise ValueError(f"{port!r} is not a valid port")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """The inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def checked_address(address: str) -> str:
    """Return HOST:PORT with the host as `checked_host` gives it. Raises ValueError."""
    _, port = split_address(address)
    return f"{checked_host(address[: address.rindex(':')])}:{port}"
