"""Limits and tuning constants for isolating and observing clients. Times are in seconds."""

from typing import Final

from raftd.shared.budgets import scaled
from raftd.shared.limits import KIB, MIB

# Shared bounds (raftd.shared.usage.client).
RESERVE_DIVISOR: Final = 5
"""Beyond a shared bound lies a reserve of the bound divided by this, for the clients that hold little."""
MAX_STREAMS: Final = scaled(65_536)
"""Open streams and waiting lock calls of all clients. Each has a task, and takes about 20 kB."""
MAX_CLIENTS: Final = scaled(262_144)
"""Clients that are told apart; further ones count as one."""
NAME_CHARACTERS: Final = 200

# Fair queuing (raftd.shared.admission.lanes).
MODEST_CALLS: Final = 4
MODEST_S: Final = 2.0
"""A client is modest if for this long it has had at most that many calls in flight, none of them large. Busy
clients are slowed for this long after a modest client's call."""
BUSY_CALLS: Final = 16
"""A client with more calls in flight is busy: its calls are subject to fair queuing."""
LARGE_REQUEST_BYTES: Final = 16 * KIB
"""Larger requests are always subject to it, by their size."""
CALLS_WINDOW: Final = (8, 4_096)
"""The smallest and largest window for one method's calls. The largest is half of a user's sessions."""
OPERATIONS_WINDOW: Final = (8, 16_384)
"""The same for the commands, or the reads, of session streams: half of what a leader accepts."""
BYTES_WINDOW: Final = (256 * KIB, scaled(32 * MIB))
QUEUING_DELAY_S: Final = 0.015
"""The latency that busy clients may add to a modest client's."""
LONE_QUEUING_DELAY_S: Final = 0.25
"""The same for large requests while this server sees no modest client. Other servers may have some."""
WINDOW_STEP_MIN: Final = 0.5  # not a pair: mypyc takes a final tuple of floats for unset
WINDOW_STEP_MAX: Final = 4.0
"""The bounds on the factor by which a window changes in one round."""
PROBE_INTERVAL_S: Final = 10.0
"""How often a window shrinks to its minimum for one round, to measure the latency without queuing."""
QUEUED_BYTES: Final = scaled(512 * MIB)
"""Requests that wait in the queues. A client that is far above its share of this is refused."""
QUEUED_S: Final = 5.0
"""A call that has waited this long at the end of a window (`WINDOW_S`) is refused."""
INCOMPLETE_REQUESTS_BYTES: Final = scaled(512 * MIB)
"""The requests that one connection may be in the middle of sending."""
CALL_OVERHEAD_BYTES: Final = 2 * KIB
OPERATION_TIMEOUT_S: Final = 10.0
"""An operation of a session stream that is still unanswered no longer counts as in flight."""

# Replies (raftd.shared.admission.unsent).
REPLIES_BYTES: Final = scaled(512 * MIB)
"""Replies that wait for their clients. One client may hold half of this."""
LARGE_REPLY_BYTES: Final = 16 * KIB
"""Smaller replies are sent without regard to that budget."""
STALLED_S: Final = 1.0
"""While the budget is exceeded, a connection that reads less than a large reply in this time loses its
replies."""
REPLIES_POLL_S: Final = 0.01

# Connections (raftd.shared.admission.eviction).
EVICTED_FROM: Final = 16
"""A client with fewer connections never loses one. Otherwise it loses one in this many at a time."""
EVICTED_MAX: Final = 256

# Usage (raftd.shared.usage.registry, raftd.shared.usage.top).
WINDOW_S: Final = 5.0
"""Rates cover the current window and the one before it."""
EXACT_SAMPLES: Final = 32
"""The first requests of a window are all sampled. The gap grows by about one after each this many samples."""
MAX_SAMPLED_PREFIXES: Final = 4_096
"""Pairs of client and prefix in one window; the rarer half is dropped when there are more."""
PREFIX_DEPTH: Final = 3
PREFIX_BYTES: Final = 128
SAMPLED_WATCHES: Final = 4_096
TOP_ROWS: Final = 20
"""The default number of rows for each measure."""
TOP_ROWS_MAX: Final = 200
MAX_PROXIES: Final = 64
"""Proxies whose reports a node keeps."""
REPORT_BYTES: Final = 256 * KIB
REPORT_INTERVAL_S: Final = WINDOW_S
REPORT_TIMEOUT_S: Final = 1.0
REPORT_PAUSE_S: Final = 300.0
"""The pause after a node has refused a report."""

# Logs (raftd.shared.usage.slow_log, raftd.shared.usage.audit_log).
SLOW_LINES: Final = 20
SLOW_LINES_PER_CLIENT: Final = 3
SLOW_WINDOW_S: Final = 10.0
"""At most this many slow requests are logged per window, and the rest are counted."""
LOGGED_KEY_BYTES: Final = 256
AUDIT_QUEUE_BYTES: Final = scaled(128 * MIB)
"""Records that wait for the audit log's thread; further ones are dropped and counted."""
AUDIT_FLUSH_S: Final = 0.05
AUDIT_CLOSE_S: Final = 1.0
