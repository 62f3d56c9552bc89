"""proxyd's limits, other than those derived from `raftd.shared.budgets`. Its flags are in
`proxyd.options`."""

from typing import Final

from raftd.shared.limits import KIB, MIB
from raftd.shared.session.limits import PipelineLimits

# Nodes (proxyd.cluster.leader_watch, proxyd.cluster.leader_table).
MAX_ENDPOINTS: Final = 64
"""The maximum number of watched addresses, including those learned from the leader table."""
REDIAL_JITTER: Final = (0.8, 1.2)
"""A pause is multiplied by a random factor in this range, so that retries do not swamp a recovering
cluster."""

# Reads (proxyd.cluster.node_link, proxyd.routing.reads).
READ_LIMITS: Final = PipelineLimits(operations_max=16_384, bytes_max=32 * MIB)
MAX_READS_TOGETHER: Final = 128
"""Reads in one message to a node; further ones go to the next node."""

# Relayed session streams (proxyd.services.relay).
MAX_STREAM_READS: Final = 1_024
"""Pending reads per stream. A node's limit for one proxy (16,384) must suffice for many clients."""

# Watches (proxyd.watch).
WATCH_OUTBOX_BYTES: Final = 4 * MIB
"""Bytes queued for one stream's client. Above this, the stream's watches are paused and catch up later."""
WATCH_CACHE_BYTES: Final = 256 * KIB
WATCH_CACHE_BATCHES: Final = 256
"""The cache of one range's recent events, for watches that start slightly in the past."""
WATCH_RECENT_REVISIONS: Final = 10_000
"""The first watch of a range may start this many revisions back without needing a catch-up."""
MAX_CATCH_UPS: Final = 64
"""Concurrent catch-ups; further ones are queued."""
WATCH_LOST_NODES_MAX: Final = 2
"""A watch is cancelled after this many nodes in a row were lost right after accepting it. It may be the
cause, and would take down the next node too."""

# Services (proxyd.services.leader_table).
MAX_TABLE_WATCHERS: Final = 1_024

# Users (proxyd.user_proxies).
MAX_USERS: Final = 16_384
"""Distinct tokens and certificates that are in use; calls with further ones are refused."""
