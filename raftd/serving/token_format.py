"""The format of auth tokens: NAME.EXPIRES.SIGNATURE, with the name in URL-safe Base64.

Only nodes can verify a token.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

TOKEN_METADATA: Final = "token"
"""The metadata key for a caller's token. HTTP requests use the Authorization header."""

NAME_CACHE_SIZE: Final = 16_384
"""The size of the cache from tokens to user names. Each token appears in many calls."""

CALLER_METADATA: Final = "raftd-caller"
"""The metadata key with which a proxy tells its clients apart, so that nodes queue their logins and large
ranges fairly."""


def token_in(metadata: Mapping[str, str]) -> str:
    """Return the token in a call's metadata, or ""."""
    token = metadata.get(TOKEN_METADATA) or metadata.get("authorization", "")
    return token.removeprefix("Bearer ")


def encoded_name(name: str) -> str:
    """Return the first part of a user's tokens."""
    return urlsafe_b64encode(name.encode()).decode().rstrip("=")


@lru_cache(maxsize=NAME_CACHE_SIZE)
def named_in(token: str) -> str | None:
    """Return the user name in a token without verifying it, or None if the token is malformed."""
    encoded, separator, _ = token.partition(".")
    if "+" in encoded or "/" in encoded:  # since Python 3.15, the decoder warns of these
        return None
    try:
        name = urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()
    except ValueError:
        return None
    return name if separator and name else None
