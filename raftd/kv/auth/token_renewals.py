"""Token renewals: the replicated record of which tokens are in use.

A token carries a signed expiry. A member that later sees the token in use writes a RENEW_TOKENS command, at
most once per hour and token. Every member then accepts the token for another day:

    state  b"token/" + digest of the token  ->  expiry, in seconds of cluster time

The log and the tables hold only digests, which nobody can sign in with.
"""

import hashlib
from collections.abc import Iterable
from itertools import chain, islice
from typing import Final

from raftd.kv.schema.metadata import STATE
from raftd.kv.schema.tables import Reader, Transaction

TOKEN_S: Final = 24 * 3600
"""A token lasts at least this long after its last use. etcd's last for five minutes."""
PERIOD_S: Final = 3600
"""Expiries are rounded up to a multiple of this, so all uses within one period need one renewal."""
DIGEST_BYTES: Final = 16
SWEPT_ROWS: Final = 4
"""Each renewal checks this many following rows, wrapping around, and deletes the expired ones. Digests are
random, so the sweeps cover the table evenly."""
_PREFIX: Final = b"token/"
_END: Final = b"token0"
"""The first key after all keys with `_PREFIX`, because "0" follows "/" in ASCII."""


def expiry_s(now_ms: int) -> int:
    """Return when a token that is issued or used at this cluster time expires."""
    return (now_ms // 1000 // PERIOD_S + 1) * PERIOD_S + TOKEN_S


def encode_renewals(tokens: Iterable[str]) -> bytes:
    """Return the request of a RENEW_TOKENS command."""
    return b"".join(map(digest_of, tokens))


def renew(transaction: Transaction, request: bytes, now_ms: int) -> list[bytes]:
    """Apply a RENEW_TOKENS command, and return its digests."""
    digests = [request[start : start + DIGEST_BYTES] for start in range(0, len(request), DIGEST_BYTES)]
    for digest in digests:
        key = _PREFIX + digest
        transaction.put(STATE, key, expiry_s(now_ms))
        following = chain(transaction.scan(STATE, key + b"\0", _END), transaction.scan(STATE, _PREFIX, key))
        for neighbour, expires_s in list(islice(following, SWEPT_ROWS)):
            if expires_s * 1000 <= now_ms:
                transaction.delete(STATE, neighbour)
    return digests


def renewed_until_s(reader: Reader, token: str) -> int:
    """Return the expiry that a token's last renewal gave it; 0 if there is none."""
    return reader.get(STATE, _PREFIX + digest_of(token)) or 0


def digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()[:DIGEST_BYTES]
