"""HTTP responses for the web pages, each a single self-contained document, and for the JSON that they
fetch."""

import base64
import hashlib
import json
import re
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from importlib import resources
from typing import Any, Final

from raftd.serving.process.monitoring import Page

_NO_STORE: Final = (b"cache-control", b"no-store")


def assembled(name: str) -> bytes:
    """Return a file of this package, with each {{NAME}} replaced by the file of that name."""
    return re.sub(rb"\{\{([a-z_]+\.[a-z]+)\}\}", lambda found: _read(found[1].decode()), _read(name))


def html_page(name: str) -> Page:
    """Return a page that serves the `assembled` file."""
    html = assembled(name)

    async def body() -> bytes:
        return html

    headers = [
        _NO_STORE,
        (b"content-security-policy", _policy(html)),
        (b"referrer-policy", b"no-referrer"),
    ]
    return Page("text/html; charset=utf-8", body, headers)


def redirect(location: str) -> Page:
    """Return a page that sends browsers to another."""

    async def body() -> bytes:
        return b""

    return Page("text/plain", body, [(b"location", location.encode())], HTTPStatus.FOUND.value)


def json_page(produce: Callable[[], Awaitable[Any]]) -> Page:
    """Return a page that serves the result of `produce` as JSON."""

    async def body() -> bytes:
        return json.dumps(await produce()).encode()

    return Page("application/json", body, [_NO_STORE])


def _read(name: str) -> bytes:
    return resources.files("proxyd.pages").joinpath(name).read_bytes()


def _policy(html: bytes) -> bytes:
    """Return a Content-Security-Policy that allows only the page's own style and script, and requests to its
    own server."""
    parts = dict(re.findall(rb"<(style|script)>(.*?)</\1>", html, re.DOTALL))
    style, script = (
        base64.b64encode(hashlib.sha256(parts[part]).digest()).decode() for part in (b"style", b"script")
    )
    rules = (
        "default-src 'none'",
        f"style-src 'sha256-{style}'",
        f"script-src 'sha256-{script}'",
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    )
    return "; ".join(rules).encode()
