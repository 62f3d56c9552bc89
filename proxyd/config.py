"""proxyd's limits and tuning constants. Sizes are in bytes and times in seconds, unless the name says
otherwise.

The flags are in `proxyd.options`.
"""

from typing import Final

from raftd.shared.budgets import scaled
from raftd.shared.limits import KIB, MIB
from raftd.shared.session.limits import PipelineLimits

# Nodes (proxyd.cluster.leader_watch, proxyd.cluster.leader_table).
MAX_ENDPOINTS: Final = 64
"""The maximum number of watched addresses, including those learned from the leader table."""
REDIAL_S: Final = 0.1
"""The pause before redialing a lost node. It is multiplied by a random factor in REDIAL_JITTER, so that
retries do not swamp a recovering cluster."""
REDIAL_JITTER: Final = (0.8, 1.2)
REFUSED_REDIAL_S: Final = 5.0
"""The pause before redialing an address that answered but is not a valid endpoint: a proxyd, another
cluster's node, or some other server."""
FORMER_MEMBERS_S: Final = 24 * 3600.0
"""For this long after a recovery, the replaced cluster's members are dialed whenever no node is reachable,
since the operator may undo the recovery. Later, their addresses may have been reused."""
FIRST_UPDATE_TIMEOUT_S: Final = 1.0
SILENCE_ELECTION_TIMEOUTS: Final = 3
SILENCE_MIN_S: Final = 1.0
"""A stream is redialed after this many election timeouts of silence, but no sooner than the minimum."""
DEFAULT_ELECTION_TIMEOUT_MS: Final = 300
"""Used until a node has reported its own."""
MAX_ENTRIES_BEHIND: Final = 1_000
"""A node that is further behind the highest known commit index gets reads only if no other node can serve
them."""

# Choosing nodes (proxyd.cluster.nearest, proxyd.cluster.node_selection).
EQUALLY_NEAR_S: Final = 0.0004
EQUALLY_NEAR_PART: Final = 0.1
"""A node shares the reads if its round trip exceeds the shortest by at most this time, or this fraction.
Between a cloud's zones the difference is usually 0.5 ms or more."""
LEADER_NEARER_S: Final = 0.003
"""By default the leader gets the reads if every follower is this much further away."""
HYSTERESIS: Final = 1.5
"""The factor by which these thresholds favour the current choice."""
SPILL_OVER_S: Final = 0.002
"""Reads spill over to the next node while they queue for this much longer than the detour would take."""

# Reads (proxyd.cluster.node_link, proxyd.routing.reads).
READ_LIMITS: Final = PipelineLimits(operations_max=16_384, bytes_max=32 * MIB)
MAX_READS_TOGETHER: Final = 128
"""Reads in one message to a node; further ones go to the next node."""
MAX_WAITING_READS: Final = 16_384
"""The limit on reads that are waiting because no node can serve them."""
READS_OF_A_BUSY_CLIENT: Final = 16
"""A client with more reads in flight is scheduled round robin with other clients at the nodes."""
KEYS_OF_A_SMALL_RANGE: Final = 1000
"""A range with a limit of up to this many keys is sent on the shared read stream."""
RETRY_PAUSE_S: Final = 0.05
"""The pause after every node has failed a request, unless the leader table changes first."""
MAX_CONNECTIONS_REMEMBERED: Final = 10_000
"""Client connections whose node and revision are cached; the least recently used is evicted first."""

# Relayed session streams (proxyd.services.relay).
MAX_STREAM_PENDING: Final = 8_192
"""Operations in flight per client stream. Above this the stream is not read, which applies backpressure."""
MAX_STREAM_READS: Final = 1_024
"""Pending reads per stream. A node's limit for one proxy (16,384) must suffice for many clients."""
MAX_COMMANDS_AT_ONCE: Final = 4_096
"""Commands of one batch that are accepted at once; the rest are treated as part of the next message."""

# Watches (proxyd.watch).
MAX_FEEDS: Final = 8_192
"""Distinct ranges watched at once. With its reserve (`raftd.shared.admission.shares`), it is below a node's
limit on watches per stream."""
MAX_WATCHES: Final = 100_000
"""Watches of all clients together."""
WATCH_OUTBOX_BYTES: Final = 4 * MIB
"""Bytes queued for one stream's client. Above this, the stream's watches are paused and catch up later."""
WATCH_ALL_OUTBOXES_BYTES: Final = scaled(256 * MIB)
WATCH_STALLED_S: Final = 30.0
"""A client that reads nothing for this long loses its paused watches, and then its stream, since they hold
memory."""
WATCH_CACHE_BYTES: Final = 256 * KIB
WATCH_CACHE_BATCHES: Final = 256
"""The cache of one range's recent events, for watches that start slightly in the past."""
WATCH_ALL_CACHES_BYTES: Final = scaled(64 * MIB)
WATCH_RECENT_REVISIONS: Final = 10_000
"""The first watch of a range may start this many revisions back without needing a catch-up."""
MAX_CATCH_UPS: Final = 64
"""Concurrent catch-ups; further ones are queued."""
WATCH_NOW_TIMEOUT_S: Final = 1.0
"""The timeout for fetching the current revision for a new watch, after which the highest known one is
used."""
WATCH_PROGRESS_S: Final = 1.0
"""How often idle feeds request progress if the store has advanced, so that a compaction never overtakes
them."""
WATCH_PROGRESS_TURN_S: Final = 0.02
"""The interval between the progress requests of different signed-in users."""
WATCH_PROGRESS_TIMEOUT_S: Final = 1.0
WATCH_PROGRESS_RETRY_S: Final = 0.02
WATCH_PATIENCE_S: Final = 30.0
"""The longest that watches stay with a node that is busy collecting events, although another node ranks
better."""
WATCH_LOST_NODES_MAX: Final = 2
"""A watch is cancelled after this many nodes in a row were lost right after accepting it. It may be the
cause, and would take down the next node too."""

# Leases (proxyd.routing.keepalives).
MAX_KEEP_ALIVES: Final = 100_000
"""Leases with a keepalive in flight to the leader; further ones are refused."""
KEEP_ALIVE_LATE_S: Final = 0.5
"""A keepalive that is unanswered after this long gets a task, which enforces its deadline."""

# Services (proxyd.services.leader_table).
MAX_TABLE_WATCHERS: Final = 1_024

# The status page (proxyd.pages.status_page, proxyd.services.latency).
ALARMS_TIMEOUT_S: Final = 0.5
"""The page and /health wait this long for the leader's alarms."""
CALLS_PER_SAMPLE: Final = 16
"""Latency is sampled for one in this many unary calls or session stream messages."""

# Shutdown (proxyd.server). The sum must stay below the 5 s that the daemon allows.
SHUTDOWN_STREAMS_S: Final = 1.5
"""Time for the pending operations of relayed streams."""
SHUTDOWN_DRAIN_S: Final = 2.5
"""Time for unary calls after that."""

# Users (proxyd.user_proxies).
MAX_USERS: Final = 16_384
"""Distinct tokens and certificates that are in use; calls with further ones are refused."""
USER_IDLE_S: Final = 60.0
"""A user's streams to the nodes and sessions end after this long without a call."""
TOKEN_CHECK_TIMEOUT_S: Final = 5.0
AUTH_SWITCH_S: Final = 1.0
"""The answer to AuthEnable or AuthDisable waits at most this long for the leader table to show the change."""
