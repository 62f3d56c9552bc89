"""The bounds of a command that makes a single call.

`clientctl.config` has all others, in classes that take longer to load than such a call takes.
"""

from typing import Final

TIMEOUT_S: Final = 5.0
"""The time for an operation without a timeout; etcdctl's default."""

DIAL_TIMEOUT_S: Final = 2.0
"""The time for the first connection of the command line; etcdctl's default."""

FAST_START_CALL_S: Final = 0.5
"""The time for a fast start. Then a client takes over, which knows how to wait and whom else to ask."""

FAST_START_CLOSE_S: Final = 0.1
"""The time for telling the server that the session of its write is over."""

FAST_START_READ_KEYS_MAX: Final = 1000
"""The keys that a fast start reads. A client reads a larger range, page by page."""

FAST_START_REPLY_BYTES_MAX: Final = 4 << 20
"""The reply to a fast start. A client reads a larger one."""
