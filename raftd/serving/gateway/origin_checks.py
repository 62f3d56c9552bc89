"""Protects against cross-site request forgery and DNS rebinding, where another site's page makes a browser
call this server."""

import ipaddress
from collections.abc import Collection, Mapping
from typing import Final
from urllib.parse import urlsplit

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome

_OWN_SITE_VALUES: Final = ("same-origin", "none")
"""The values of Sec-Fetch-Site for this server's own pages, and for a URL that the user typed."""
_PROBE_PATHS: Final = ("health", "livez", "readyz")
"""Load balancers probe these paths under any host name. They expose no data."""


def check_host(method: str, path: str, headers: Mapping[str, str], allowed: Collection[str]) -> None:
    """Raise Status if a plaintext request names a host that an attacker's DNS could point here (DNS
    rebinding).

    IP addresses and names without a dot, such as localhost, always pass; `allowed` lists further names, or
    "*". TLS needs no such check, because browsers match the name against the certificate.
    """
    if method == "OPTIONS" or path.removeprefix("/").partition("/")[0] in _PROBE_PATHS or "*" in allowed:
        return
    host = headers.get("host", "")
    name = _hostname(f"//{host}") or host
    if "." in name and name not in allowed and not _is_ip_address(name):
        raise _refusal(
            f"host {name} is not allowed: use localhost or an IP address, or start the server with "
            f"--host-whitelist {name}"
        )


def check_site(headers: Mapping[str, str], allowed: Collection[str]) -> None:
    """Raise Status if this is a cross-site request. Only browsers send these headers, and old browsers send
    only `origin`. Behind a reverse proxy that terminates TLS, `origin` may differ from `host`, and must then
    be in `allowed`."""
    site, origin, host = (headers.get(name, "") for name in ("sec-fetch-site", "origin", "host"))
    if site:
        is_own = site in _OWN_SITE_VALUES
    else:
        scheme, _, authority = origin.partition("://")
        is_own = not origin or authority == host or (scheme == "https" and _hostname(origin) in allowed)
    if not is_own:
        raise _refusal("cross-origin requests are not allowed")


def _hostname(url: str) -> str:
    """Return the host of a URL in lower case, or "" if the URL is malformed."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _is_ip_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _refusal(text: str) -> Status:
    return Status(errors.PERMISSION_DENIED, text, Outcome.NOT_DONE)
