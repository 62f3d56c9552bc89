"""The limits of the fast start. Beyond them, the full client takes over."""

from typing import Final

FAST_START_CALL_S: Final = 0.5
"""Timeout of each round trip. After it, the full client takes over, with retries and failover."""

FAST_START_CLOSE_S: Final = 0.1
"""Timeout for closing the session of a fast-start write."""

FAST_START_READ_KEYS_MAX: Final = 1000
"""The most keys that a fast start reads. Larger ranges fall back to the full client, which paginates."""

FAST_START_REPLY_BYTES_MAX: Final = 4 << 20
"""The largest reply that a fast start accepts. Larger ones fall back to the full client."""
