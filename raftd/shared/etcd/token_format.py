"""The form of the tokens of signed-in users: NAME.EXPIRES.SIGNATURE, with the name in URL-safe Base64.

Only nodes can tell if a token is good.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

TOKEN_METADATA: Final = "token"
"""Metadata with a caller's token; HTTP has it in the header Authorization."""

NAMES_REMEMBERED: Final = 16_384
"""Tokens whose names are known: each stands in many calls."""

CALLER_METADATA: Final = "raftd-caller"
"""By this key a proxy tells the address of whoever signs in, so that callers take turns."""


def token_in(metadata: Mapping[str, str]) -> str:
    """Return the token in the metadata of a call, or nothing."""
    token = metadata.get(TOKEN_METADATA) or metadata.get("authorization", "")
    return token.removeprefix("Bearer ")


def encoded_name(name: str) -> str:
    """Return the first part of a user's tokens."""
    return urlsafe_b64encode(name.encode()).decode().rstrip("=")


@lru_cache(maxsize=NAMES_REMEMBERED)
def named_in(token: str) -> str | None:
    """Return the user whom a token names; None if it is no token."""
    encoded, separator, _ = token.partition(".")
    try:
        name = urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()
    except ValueError:
        return None
    return name if separator and name else None
