"""Chooses the port that the image's health check queries, and passes it to the health check."""

import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftd.shared.settings.configuration import Configuration

_USUAL_PORTS: Final = (":2379", ":2380")
_DEFAULT_PORT: Final = 2381


def metrics_urls(server: Configuration, addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the URLs to serve metrics on, including at least one that the health check can use. `addresses`
    are all other addresses in the settings, both of this server and of its cluster."""
    urls = server.listen_metrics_urls
    if server.is_default("listen-metrics-urls") and urls == (_url_at(_DEFAULT_PORT),):
        # If the settings use unusual ports, several servers probably share one network. Leave the default
        # port free in that case, because a server that starts later may need it.
        if all(address.endswith(_USUAL_PORTS) for address in addresses):
            with suppress(OSError):
                return (_free_url(_DEFAULT_PORT),)
        return (_free_url(),)
    return urls if not urls or any(map(_can_be_checked, urls)) else (*urls, _free_url())


def tell_health_check(urls: Iterable[str], environ: Mapping[str, str]) -> None:
    """Write the health check's URL to the first file in HEALTH_URL_FILES that is writable. Which files are
    writable depends on the container's user and mounts."""
    for file in environ.get("HEALTH_URL_FILES", "").split():
        with suppress(OSError):
            Path(file).write_text(next(filter(_can_be_checked, urls), ""), encoding="utf-8")
            return


def _can_be_checked(url: str) -> bool:
    return url.startswith("http://") and bool(urlsplit(url).port)


def _free_url(port: int = 0) -> str:
    """Return a URL on loopback, by default with any free port. Raises OSError if the port is taken."""
    with socket.create_server(("127.0.0.1", port)) as listener:
        return _url_at(listener.getsockname()[1])


def _url_at(port: int) -> str:
    return f"http://127.0.0.1:{port}"
