"""The limits of the JSON gateway."""

from typing import Final

from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX

BODY_BYTES: Final = LARGE_MESSAGE_BYTES_MAX * 4 // 3
"""The largest request body. It allows for base64, and is large enough that an oversized request hits the
usual size check first."""
REPLY_OVERHEAD_BYTES: Final = 64
"""The memory overhead of a stream's reply while it is queued for the socket."""
MAX_REQUESTS: Final = 1_024
"""The most requests in flight, including open streams. Further ones are rejected."""
