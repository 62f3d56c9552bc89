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
"""A batch of reads ends as soon as its replies reach this total size."""
GETS_PER_BATCH: Final = 32
"""The maximum number of gets from one message that are executed as one read. With the largest values, their
replies take 48 MiB."""
PAGE_KEYS: Final = 500
"""A range with a limit of up to this many keys is a page, which never waits behind larger ranges."""
MAX_CONCURRENT_SCANS: Final = 2
"""More concurrent scans would be no faster, because they share the GIL, and would slow down the event
loop."""
LARGE_REPLY_BYTES: Final = 1 * MIB
"""A range whose reply turns out to be larger than this is restarted in a queue that runs one range at a time.
This bounds memory, and keeps small ranges from waiting behind large ones. A unary call blocks no shared
stream, so its limit is four times as high: Kubernetes' pages reach about that size, and a restart would add a
fifth to their latency."""
AFFORDABLE_REPLY_BYTES: Final = (
    float(scaled(1024 * MIB)) if scaled(1024 * MIB) < REPLY_BYTES_MAX else math.inf
)
"""A range whose reply is estimated to be larger than this is refused. The limit applies only with less than 2
GiB of memory."""
SNAPSHOT_MESSAGE_BYTES: Final = 256 * 1024
"""The size of one message of a snapshot stream."""
SNAPSHOT_SPARE_BYTES: Final = 256 * MIB
"""The disk space that must stay free for the log and the tables after a snapshot is written. On a small disk,
the disk size divided by RESERVED_DIVISOR is enough."""
READ_RETRY_S: Final = 0.01

# Peers (raftd.peers).
FOLLOWER_BATCH_TICKS: Final = 10
"""How long entries may be held back from a follower that the quorum does not need. Batching them saves work:
each append costs the follower a turn and a sync, and a separate commit notification costs another turn."""

PEER_FORMAT: Final = 4
IDENTIFY_TIMEOUT_S: Final = 15.0
"""The timeout for identifying a peer. It has to cover connecting, which includes a DNS lookup that may wait
for a dead name server."""

# Members (raftd.duties.member_changes, raftd.peers.joining).
MAX_MEMBERS: Final = 15
"""The size is limited because the leader must send every entry to every member."""

# Snapshots for other members (raftd.snapshots).
COPY_SYNCED_BYTES: Final = 8 * MIB
"""A copy of the tables is synced in steps of this size, because larger syncs would delay the log's syncs."""
DEFRAGMENT_GAIN_BYTES: Final = 64 * MIB
"""Defragmenting, which restarts the node, is skipped if it would free less than this."""
PEERS_STABLE_S: Final = 4.0
"""How long all peers must have been connected before a defragmentation starts, unless they confirm that they
are not about to restart. A stopping node disconnects within half of this time."""

# Space (raftd.duties.space_alarm, raftd.duties.alarms).
RESERVED_BYTES: Final = 512 * MIB
"""A member raises NOSPACE when less than this is available for data. The reserve is needed because deletes
and compactions take space too, and the log may still grow."""
RESERVED_DIVISOR: Final = 8
"""On a small disk, the reserve is the disk size divided by this. The full reserve would leave little or no
room for data."""
ALARM_TTL_S: Final = 5.0
"""A member's alarm expires this long after its last report, so that a dead member does not block the
cluster."""

# Reclaiming space (raftd.duties.space_reclamation).
DEFRAGMENT_TURN_S: Final = 5.0
"""A member's turn to defragment ends this long after its last request to the leader. By then, the member has
begun its restart."""

# Watches (raftd.watch).
WATCH_OUTBOX_BYTES: Final = 256 * KIB
"""Bytes queued for one stream's client. Above this, the stream's watchers fall behind and catch up from the
history."""
WATCH_READ_BYTES: Final = 1 * MIB
"""The target size of one read of the history. The read ends with the revision that reaches this size."""
WATCH_FIRST_READ_BYTES: Final = max(scaled(16 * MIB), WATCH_READ_BYTES)
WATCH_FIRST_READ_REVISIONS: Final = 1000
"""When a watch starts at a past revision, etcd sends up to 1,000 revisions in its first response, and Go
programs read a key's history from that one response. So the first read for a Go client continues up to these
limits. Other clients get small messages, because gRPC's default limit is 4 MiB."""
WATCH_REVISION_BYTES: Final = 2 * AFFORDABLE_REPLY_BYTES
"""A watch is cancelled if its events of a single revision are larger than this. The limit applies only with
less than 2 GiB of memory."""
WATCH_ENTRY_BYTES: Final = 4 * MIB
"""A log entry's events are delivered from memory up to this size; larger ones are read from the tables."""
WATCH_QUEUED_BYTES: Final = max(scaled(16 * MIB), WATCH_ENTRY_BYTES)
"""The memory limit for events that have not been published yet. Further events are read from the tables."""

# Shutdown (raftd.lifecycle.server).
SHUTDOWN_SETTLE_S: Final = 0.1
"""A former leader keeps serving for this long, so that its clients can switch to the successor without
errors."""
