"""raftd's limits, other than those derived from `raftd.shared.budgets`. Its flags are in `raftd.options`; the
core, the state machine and the store have theirs in `raftd.core.config`, `raftd.kv.limits` and
`raftd.store.limits`."""

import math
from typing import Final

from raftd.shared.budgets import scaled
from raftd.shared.limits import KIB, MIB, REPLY_BYTES_MAX

TICK_MS: Final = 5
"""The unit of Raft's clock."""

# Pending commands (raftd.node.proposals). Above these limits, a write is refused before it reaches the log.
MAX_PENDING_COMMANDS: Final = 32_768
MAX_PENDING_BYTES: Final = max(scaled(64 * MIB), 24 * MIB)
# One log entry. A larger command gets an entry of its own.
MAX_ENTRY_BYTES: Final = 256 * KIB

# Reads (raftd.node.read_scheduler).
MAX_READ_BATCH_BYTES: Final = 4 * MIB
"""A batch ends with the read whose reply reaches this total size."""
GETS_PER_BATCH: Final = 32
"""Gets from one message that are executed as one read. With the largest values, they take 48 MiB."""
PAGE_KEYS: Final = 500
"""A range with a limit of up to this many keys is a page, which never waits behind larger ranges."""
MAX_CONCURRENT_SCANS: Final = 2
"""More concurrent scans would be no faster, because they share the GIL, and would slow down the event
loop."""
LARGE_REPLY_BYTES: Final = 1 * MIB
"""A range with a larger reply is restarted in a queue that runs one at a time. This bounds memory, and keeps
small ranges from waiting behind large ones. A unary call, which blocks no shared stream, may have four times
this: Kubernetes' pages reach about that size, and a restart would add a fifth to their time."""
AFFORDABLE_REPLY_BYTES: Final = (
    float(scaled(1024 * MIB)) if scaled(1024 * MIB) < REPLY_BYTES_MAX else math.inf
)
"""A range that is estimated to be larger is refused. This matters with less than 2 GiB of memory."""
SNAPSHOT_MESSAGE_BYTES: Final = 256 * 1024
"""The size of one message of a snapshot stream."""
SNAPSHOT_SPARE_BYTES: Final = 256 * MIB
"""The free disk space that a snapshot must leave, for the log and the tables. On a small disk, its size
divided by RESERVED_DIVISOR is enough."""
READ_RETRY_S: Final = 0.01

# Peers (raftd.peers).
FOLLOWER_BATCH_TICKS: Final = 10
"""How long entries may be delayed for a follower that the quorum does not need. Each append costs it a turn
and a sync, and a separate commit notification costs another turn."""

PEER_FORMAT: Final = 4
IDENTIFY_TIMEOUT_S: Final = 15.0
"""It includes connecting, and so a DNS lookup that may wait for a dead name server."""

# Members (raftd.duties.member_changes, raftd.peers.joining).
MAX_MEMBERS: Final = 15
"""Each member costs its leader messages for every entry."""

# Snapshots for other members (raftd.snapshots).
COPY_SYNCED_BYTES: Final = 8 * MIB
"""A copy of the tables is synced in steps of this size; larger syncs would delay the log's."""
DEFRAGMENT_GAIN_BYTES: Final = 64 * MIB
"""Defragmenting, which restarts the node, is skipped if it would free less than this."""
PEERS_STABLE_S: Final = 4.0
"""How long all peers must have been connected before a defragmentation, unless they say that they stay. A
stopping node disconnects within half of this."""

# Space (raftd.duties.space_alarm, raftd.duties.alarms).
RESERVED_BYTES: Final = 512 * MIB
"""A member with less space available for data raises NOSPACE. Deletes and compactions need space too, and the
log may still grow."""
RESERVED_DIVISOR: Final = 8
"""On a small disk, the reserve is the disk size divided by this, or it could hold little or no data."""
ALARM_TTL_S: Final = 5.0
"""A member's alarm expires this long after its last report, so that a dead member does not block the
cluster."""

# Reclaiming space (raftd.duties.space_reclamation).
DEFRAGMENT_TURN_S: Final = 5.0
"""A member's turn to defragment ends this long after its last request, by when its restart has begun."""

# Watches (raftd.watch).
WATCH_OUTBOX_BYTES: Final = 256 * KIB
"""Bytes queued for one stream's client. Above this, the stream's watchers fall behind and catch up from the
history."""
WATCH_READ_BYTES: Final = 1 * MIB
"""The size of one history read, which ends with the revision that reaches this."""
WATCH_FIRST_READ_BYTES: Final = max(scaled(16 * MIB), WATCH_READ_BYTES)
WATCH_FIRST_READ_REVISIONS: Final = 1000
"""etcd answers a watch from the past with up to 1,000 revisions at once, and Go programs read a key's history
from that one response. So their first read continues up to these limits. Other clients keep the small
messages, because gRPC's default limit is 4 MiB."""
WATCH_REVISION_BYTES: Final = 2 * AFFORDABLE_REPLY_BYTES
"""A watch is cancelled if its events of one revision are larger. This matters with less than 2 GiB of
memory."""
WATCH_ENTRY_BYTES: Final = 4 * MIB
"""A log entry's events are delivered from memory up to this size; larger ones are read from the tables."""
WATCH_QUEUED_BYTES: Final = max(scaled(16 * MIB), WATCH_ENTRY_BYTES)
"""The limit for unpublished events in memory; further ones are read from the tables."""

# Shutdown (raftd.lifecycle.server).
SHUTDOWN_SETTLE_S: Final = 0.1
"""A former leader keeps serving for this long, so that its clients can switch to the successor without
errors."""
