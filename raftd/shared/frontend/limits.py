"""Limits and tuning constants for the unary calls of nodes and proxies. Times are in seconds."""

from typing import Final

from raftd.shared.limits import MIB
from raftd.shared.session.limits import PipelineLimits, SessionLimits

# Writes.
WRITE_LIMITS: Final = PipelineLimits(operations_max=32_768, bytes_max=64 * MIB)
SESSION_LIMITS: Final = SessionLimits(window_operations_max=4_096, window_bytes_max=8 * MIB)
MAX_OWN_SESSIONS: Final = 16
"""Sessions per user."""
MAX_SESSION_USERS: Final = 2_048
"""Users whose sessions a node keeps. Above this, an idle user's sessions are left to expire."""
SESSION_OPERATIONS: Final = 512
"""Unary writes in flight in one session before the next session is used; half a window."""
SESSION_CLOSE_S: Final = 0.2
WRITE_BATCH_MAX: Final = 256
"""A batch of this many unary writes is sent without waiting for more."""

# The batch window.
BATCH_WAIT_S: Final = 0.02
BUSY_BATCH_WAIT_S: Final = 0.04
"""A batch is sent after a node's average response time, clamped to this range, even if more calls are
arriving."""
CALL_AWAITED_S: Final = 0.001
BUSY_CALL_AWAITED_S: Final = 0.01
CALL_AWAITED_PART: Final = 0.25
"""A batch that is smaller than recent ones waits for more calls. The wait is this fraction of a node's
response time, clamped to this range. A busy cluster, whose cost is mostly per message, then gets fewer
messages."""
CALLS_PER_BURST: Final = 4
"""If this many calls arrive during that wait, it is repeated."""
LATEST_ANSWER_PART: Final = 0.125
"""The weight of the latest sample in the moving average of response times."""

# Reads.
READ_MESSAGES_UNANSWERED: Final = 2
"""Batches of reads that may be in flight, one for each follower. Further reads are batched until one
is answered."""
READ_MESSAGE_SPACING_S: Final = 0.001
READ_MESSAGES_ON_THE_WIRE_MAX: Final = 32
"""One more may be in flight for each such interval that a read spends on the network, up to the maximum."""
READ_BATCH_MIN: Final = 12
READ_BATCH_MAX: Final = 48
"""If at least the minimum number of reads was in flight, the next reads are batched, up to the maximum."""
