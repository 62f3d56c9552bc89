"""Auth tokens: a user name and an expiry time, signed with a key that all members share.

Every member therefore accepts the others' tokens, even after a restart. The signature covers the password
hash, so a password change revokes all earlier tokens. Using a token extends it beyond its signed expiry
(`raftd.kv.auth.token_renewals`). All logins of a user within one period get the same token, which lets a
proxy batch their calls.
"""

import hmac
from typing import Final

from raftd.kv.auth.policy import Policy
from raftd.kv.auth.token_renewals import PERIOD_S, TOKEN_S
from raftd.serving.token_format import encoded_name, named_in

KEY_BYTES: Final = 32
EXPIRY_DIGITS_MAX: Final = 16


class Lifetime:
    """How long a token stays valid after its last use. Expiries are rounded up to a multiple of `period_s`.

    The tables record renewals with the default lifetime. With a shorter lifetime, each member keeps the
    renewals in memory instead.
    """

    def __init__(self, ttl_s: int = TOKEN_S) -> None:
        self._ttl_s = ttl_s
        self.is_short = ttl_s < TOKEN_S
        self.period_s = max(1, ttl_s * PERIOD_S // TOKEN_S)

    def expiry_s(self, now_ms: int) -> int:
        """Return when a token that is issued or used at this cluster time expires."""
        return (now_ms // 1000 // self.period_s + 1) * self.period_s + self._ttl_s


def verified(policy: Policy, token: str) -> tuple[str, int] | None:
    """Return a token's user and its signed expiry in seconds; None if it is forged or revoked."""
    name = named_in(token)
    # A token has the form NAME.EXPIRY.SIGNATURE.
    expires = token.partition(".")[2].partition(".")[0][:EXPIRY_DIGITS_MAX]
    if name is None or name not in policy.users or not policy.token_key or not expires.isdecimal():
        return None
    is_valid = hmac.compare_digest(token.encode(), token_of(policy, name, int(expires)).encode())
    return (name, int(expires)) if is_valid else None


def token_of(policy: Policy, name: str, expires_s: int) -> str:
    """Return a token for an authenticated user."""
    signed = b"\0".join((name.encode(), str(expires_s).encode(), policy.users[name].password))
    return f"{encoded_name(name)}.{expires_s}.{hmac.new(policy.token_key, signed, 'sha256').hexdigest()}"
