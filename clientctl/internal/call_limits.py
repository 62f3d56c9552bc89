"""Limits for commands that make a single call.

They are separate from `clientctl.config`, whose dataclasses take longer to import than such a call takes to
run.
"""

from typing import Final

TIMEOUT_S: Final = 5.0
"""The default timeout of an operation; the same as etcdctl's."""

DIAL_TIMEOUT_S: Final = 2.0
"""The command line's default timeout for connecting; the same as etcdctl's."""

FAST_START_CALL_S: Final = 0.5
"""Timeout of a fast-start call. After it, the full client takes over, with retries and failover."""

FAST_START_CLOSE_S: Final = 0.1
"""Timeout for closing the session of a fast-start write."""

FAST_START_READ_KEYS_MAX: Final = 1000
"""The most keys that a fast start reads. Larger ranges fall back to the full client, which paginates."""

FAST_START_REPLY_BYTES_MAX: Final = 4 << 20
"""The largest reply that a fast start accepts. Larger ones fall back to the full client."""
