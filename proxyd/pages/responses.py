"""Pages for a browser: one file each, without outside resources, and the JSON that they ask for."""

import base64
import hashlib
import json
import re
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import Any, Final

from raftd.shared.process.monitoring import Page

_NOT_KEPT: Final = (b"cache-control", b"no-store")


def html_page(name: str) -> Page:
    """Return the page in a file of this package."""
    html = resources.files("proxyd.pages").joinpath(name).read_bytes()

    async def body() -> bytes:
        return html

    headers = [
        _NOT_KEPT,
        (b"content-security-policy", _policy(html)),
        (b"referrer-policy", b"no-referrer"),
    ]
    return Page("text/html; charset=utf-8", body, headers)


def json_page(tell: Callable[[], Awaitable[Any]]) -> Page:
    """Return the page that has what `tell` returns as JSON."""

    async def body() -> bytes:
        return json.dumps(await tell()).encode()

    return Page("application/json", body, [_NOT_KEPT])


def _policy(html: bytes) -> bytes:
    """Return the Content-Security-Policy that lets this page run its own style and script, ask its own
    server, and do nothing else."""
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
