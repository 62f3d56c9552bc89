"""Every bound of the JSON gateway."""

from typing import Final

from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX

BODY_BYTES: Final = LARGE_MESSAGE_BYTES_MAX * 4 // 3
"""The largest request: in base64, and so large that the usual check words the error."""
REPLY_OVERHEAD_BYTES: Final = 64
"""Memory that a stream's reply takes beside its content, while it waits for the socket."""
MAX_REQUESTS: Final = 1_024
"""Requests under way, including open streams; more are refused."""
