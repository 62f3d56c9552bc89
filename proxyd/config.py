"""Every bound of proxyd, in one place. Sizes in bytes, times in seconds unless the name says otherwise.

The flags are in `proxyd.options`.
"""

from typing import Final

from clientctl.config import PipelineLimits, SessionLimits
from raftd.shared.limits import KIB, MIB

# Nodes (proxyd.cluster.leader_watch, proxyd.cluster.leader_table).
MAX_ENDPOINTS: Final = 64
"""Addresses that are watched, including those learned from the table."""
REDIAL_S: Final = 0.1
"""Pause between attempts on a lost node, times a factor in REDIAL_JITTER (hazard 95)."""
REDIAL_JITTER: Final = (0.8, 1.2)
REFUSED_REDIAL_S: Final = 5.0
"""Pause after an endpoint that answered but cannot be one: a proxyd, another cluster's node, some other
server."""
FIRST_UPDATE_TIMEOUT_S: Final = 1.0
SILENCE_ELECTION_TIMEOUTS: Final = 3
SILENCE_MIN_S: Final = 1.0
"""A stream on which nothing came for so many election timeouts, and for at least so long, is dialled anew."""
DEFAULT_ELECTION_TIMEOUT_MS: Final = 300
"""Used until a node has told its own."""
MAX_ENTRIES_BEHIND: Final = 1_000
"""A node further behind the highest known commit index serves no reads that another can serve."""

# Writes (proxyd.cluster.leader_link, proxyd.routing.writes).
WRITE_LIMITS: Final = PipelineLimits(operations_max=32_768, bytes_max=64 * MIB)
SESSION_LIMITS: Final = SessionLimits(window_operations_max=4_096, window_bytes_max=8 * MIB)
MAX_OWN_SESSIONS: Final = 16
SESSION_OPERATIONS: Final = 512
"""Unary writes under way in one of proxyd's own sessions before the next session is used; half a window."""
SESSION_CLOSE_S: Final = 0.2
WRITES_GATHERED: Final = 256
"""So many unary writes wait for no others."""

# Unary calls that wait for each other (proxyd.routing.batching).
CALLS_GATHER_S: Final = 0.02
BUSY_CALLS_GATHER_S: Final = 0.04
"""They are sent after this time, even if more are arriving: as long as a node takes to answer, but within
these bounds."""
CALL_AWAITED_S: Final = 0.001
BUSY_CALL_AWAITED_S: Final = 0.01
CALL_AWAITED_PART: Final = 0.25
"""They wait so long for more, if fewer have come than before: this part of the time that a node takes to
answer, but within these bounds. A busy cluster then gets fewer messages, and their number is what takes its
time."""
CALLS_OF_A_CROWD: Final = 4
"""If so many have come within that time, they wait as long again."""
LATEST_ANSWER_PART: Final = 0.125
"""Weight of the latest answer in the average of their times."""

# Reads (proxyd.cluster.node_link, proxyd.routing.reads).
READ_LIMITS: Final = PipelineLimits(operations_max=16_384, bytes_max=32 * MIB)
MAX_READS_TOGETHER: Final = 128
"""Reads in one message to one node; the next ones go to the next node."""
MAX_WAITING_READS: Final = 16_384
"""Reads that wait because no node can serve them."""
READ_MESSAGES_UNANSWERED: Final = 2
"""So many messages with reads of unary calls may be without an answer, one for each follower. The next reads
gather until one is answered."""
READS_GATHERED_MIN: Final = 12
READS_GATHERED_MAX: Final = 48
"""If at least so many reads were under way, the next ones wait for each other, up to so many."""
READS_OF_A_BUSY_CLIENT: Final = 16
"""A client with more reads under way takes turns with the others at the nodes."""
KEYS_OF_A_SMALL_RANGE: Final = 1000
"""A range with a limit of up to so many keys is read on the stream that reads share."""
LARGE_REPLIES_BYTES: Final = 1024 * MIB
"""While clients have so much to take, ranges without such a limit wait."""
RETRY_PAUSE_S: Final = 0.05
"""The pause after every node has failed a request, unless the leader table changes first."""
MAX_CONNECTIONS_REMEMBERED: Final = 10_000
"""Client connections whose node and revision are remembered; the least recently used is forgotten first."""

# Relayed session streams (proxyd.services.session_stream).
MAX_STREAM_PENDING: Final = 8_192
"""Operations of one client's stream under way; above it the stream is not read (flow control pushes back)."""
MAX_STREAM_READS: Final = 1_024
"""Pending reads of one stream: the bound of a node for one proxy (16,384) must have room for many clients."""
MAX_COMMANDS_AT_ONCE: Final = 4_096
"""Commands of one batch that are taken at once; the others wait as if they came with the next message."""

# Watches (proxyd.watch).
MAX_FEEDS: Final = 8_192
"""Distinct ranges watched at once; below the number of watches that a node allows on one stream."""
MAX_WATCHES: Final = 100_000
"""Watches of all clients together."""
WATCH_OUTBOX_BYTES: Final = 4 * MIB
"""Bytes that wait for one stream's client; above it the stream's watches are paused, and caught up later."""
WATCH_ALL_OUTBOXES_BYTES: Final = 256 * MIB
WATCH_STALLED_S: Final = 30.0
"""A client that takes nothing for so long loses its paused watches, then its stream (hazard 93)."""
WATCH_KEPT_BYTES: Final = 256 * KIB
WATCH_KEPT_BATCHES: Final = 256
"""Recent events of one range, for watches that begin a little in the past."""
WATCH_ALL_KEPT_BYTES: Final = 64 * MIB
WATCH_RECENT_REVISIONS: Final = 10_000
"""The first watch of a range may begin so many revisions back without a catch-up of its own."""
MAX_CATCH_UPS: Final = 64
"""Watches that fetch the past at the same time; others wait for their turn."""
WATCH_NOW_TIMEOUT_S: Final = 1.0
"""A watch from now on asks so long for the present revision; then it takes the highest known one."""
WATCH_PROGRESS_S: Final = 1.0
"""Idle feeds learn this often how far the store is, if it has moved, so that a compaction never overtakes
them."""
WATCH_PROGRESS_TURN_S: Final = 0.02
"""The feeds of one signed-in user do so at most this long after those of another."""
WATCH_PROGRESS_TIMEOUT_S: Final = 1.0
WATCH_PROGRESS_RETRY_S: Final = 0.02
WATCH_PATIENCE_S: Final = 30.0
"""A node that gathers events is kept for so long at most, though it seems to be worse than another one."""
WATCH_LOST_NODES_MAX: Final = 2
"""A watch is ended when so many nodes in a row were lost just after they had taken it up: it may be the
reason, and the next node would be lost too."""

# Leases (proxyd.routing.keepalives).
MAX_KEEP_ALIVES: Final = 100_000
"""Leases for which the leader is being asked; more are refused."""
KEEP_ALIVE_LATE_S: Final = 0.5
"""A keepalive that is not answered so soon gets a task, which waits for its time limit."""

# Services (proxyd.services.leader_table).
MAX_TABLE_WATCHERS: Final = 1_024

# The page of the status address (proxyd.services.status_page, proxyd.services.latency).
ALARMS_TIMEOUT_S: Final = 0.5
"""The page and /health wait this long for the leader's alarms."""
CALLS_PER_SAMPLE: Final = 16
"""The duration of one in so many unary calls, and messages of session streams, is measured."""

# Stopping (proxyd.server); together below the 5 s that the process shell allows.
SHUTDOWN_STREAMS_S: Final = 1.5
"""Time for the pending operations of relayed streams."""
SHUTDOWN_DRAIN_S: Final = 2.5
"""Time for unary calls after that."""

# Users (proxyd.user_proxies).
USERS_AT_ONCE: Final = 16_384
"""Distinct tokens and certificates that are in use; calls with further ones are refused."""
USER_IDLE_S: Final = 60.0
"""A user's streams to the nodes and sessions end after this long without a call."""
TOKEN_CHECK_TIMEOUT_S: Final = 5.0
AUTH_SWITCH_S: Final = 1.0
"""The answer to AuthEnable or AuthDisable waits at most this long for the leader table to show the change."""
