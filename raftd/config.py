"""raftd's limits and tuning constants. Its flags are in `raftd.options`; the core, the state machine and the
store have their own limits in `raftd.core.config`, `raftd.kv.limits` and `raftd.store.limits`."""

import math
from typing import Final

from raftd.shared.budgets import scaled
from raftd.shared.limits import KIB, MIB, REPLY_BYTES_MAX
from raftd.shared.usage.limits import REPLIES_BYTES
from raftd.store.limits import MAP_SIZE_BYTES

TICK_MS: Final = 5
"""The unit of Raft's clock."""
HEARTBEATS_PER_ELECTION_TIMEOUT: Final = 5
"""The election timeout must span at least this many heartbeats, as in etcd."""

# Pending commands (raftd.node.proposals). Above these limits, a write is refused before it reaches the log.
MAX_PENDING_COMMANDS: Final = 32_768
MAX_PENDING_BYTES: Final = max(scaled(64 * MIB), 24 * MIB)
# One log entry. A larger command gets an entry of its own.
MAX_ENTRY_BYTES: Final = 256 * KIB
MAX_ENTRY_COMMANDS: Final = 4_096

# Reads (raftd.node.read_scheduler).
MAX_PENDING_READS: Final = 65_536
MAX_READ_BATCH: Final = 512
MAX_READ_BATCH_BYTES: Final = 4 * MIB
"""A batch ends with the read whose reply reaches this total size."""
GETS_PER_BATCH: Final = 32
"""Gets from one message that are executed as one read. With the largest values, they take 48 MiB."""
MAX_PAGE_BATCH: Final = 16
"""Ranges of up to PAGE_KEYS keys that a thread reads in one batch; a thread switch costs as much as one
range."""
PAGE_KEYS: Final = 500
MIN_PAGE_WEIGHT: Final = 100
"""A smaller page takes about as long as a page of this many keys."""
INLINE_READ_KEYS: Final = 16 * PAGE_KEYS
"""Small reads are executed inline, without a thread switch, up to this many keys in total."""
INLINE_RANGE_TABLE_KEYS: Final = 200_000
"""With more keys than this, ranges run in a worker thread: counting the keys after a page may take
milliseconds."""
MAX_CONCURRENT_SCANS: Final = 2
"""More concurrent scans would be no faster, because they share the GIL, and would slow down the event
loop."""
LARGE_REPLY_BYTES: Final = 1 * MIB
"""A range with a larger reply is restarted in a queue that runs one at a time. This bounds memory, and keeps
small ranges from waiting behind large ones."""
LARGE_RANGE_CALL_BYTES: Final = 4 * MIB
"""The same limit for a unary range call, which blocks no shared stream. Kubernetes' pages reach about this
size, and a restart would add a fifth to their time."""
LARGE_REPLIES_BYTES: Final = REPLIES_BYTES
"""The next large reply waits while this many bytes are waiting to be sent to clients."""
AFFORDABLE_REPLY_BYTES: Final = (
    float(scaled(1024 * MIB)) if scaled(1024 * MIB) < REPLY_BYTES_MAX else math.inf
)
"""A range that is estimated to be larger is refused. This matters with less than 2 GiB of memory."""
SNAPSHOT_MESSAGE_BYTES: Final = 256 * 1024
"""The size of one message of a snapshot stream."""
SNAPSHOT_SPARE_BYTES: Final = 256 * MIB
"""The free disk space that a snapshot must leave, since a full disk stops the node. On a small disk, its size
divided by RESERVED_DIVISOR is enough."""
SNAPSHOT_STALLED_S: Final = 60.0
"""A snapshot stream is aborted if its client reads nothing for this long, because the file takes disk
space."""
READ_RETRY_S: Final = 0.01
IDLE_FLUSH_S: Final = 0.2
"""If there are readers, the tables are flushed after this long without writes."""
READ_SWEEP_S: Final = 0.1

# Peers (raftd.peers).
FOLLOWER_BATCH_TICKS: Final = 10
"""How long entries may be delayed for a follower that the quorum does not need. Each append costs it a turn
and a sync, and a separate commit notification costs another turn."""

PEER_FORMAT: Final = 4
REDIAL_MIN_S: Final = 0.02
REDIAL_MAX_S: Final = 0.5
IDENTIFY_TIMEOUT_S: Final = 15.0
"""It includes connecting, and so a DNS lookup that may wait for a dead name server."""
IDENTIFY_RETRY_S: Final = 0.1

# Members (raftd.duties.member_changes, raftd.peers.joining).
MAX_MEMBERS: Final = 15
"""Each member costs its leader messages for every entry."""
MAX_EXPECTED_NAME_CHARACTERS: Final = 128
CAUGHT_UP_ENTRIES: Final = 1_000
"""A member that is fewer entries behind can be promoted without slowing down commits."""
PROMOTION_CHECK_S: Final = 0.2
PROMOTION_TIMEOUT_S: Final = 5.0
DIRECTORY_CHECK_S: Final = 0.5
"""How often a node checks that the path of its data directory still leads there."""
FORMAT_CHECK_S: Final = 1.0
"""How often a leader compares the cluster's format level with what the members have announced."""
POLICY_REPLICATION_S: Final = 0.5
"""How long the reply to a change of users or roles waits for followers that the quorum does not need."""
REPLICAS_POLL_S: Final = 0.002
FORCE_RETRY_S: Final = 3600.0
"""A refused --force-new-cluster may be tried again for this long, unless the machine reboots."""
JOIN_TIMEOUT_S: Final = 5.0
JOIN_REPLY_S: Final = 0.5
"""The part of JOIN_TIMEOUT_S that is reserved for a refusal to reach the node."""
JOIN_RETRY_S: Final = 1.0

# Leader priority (raftd.duties.leader_priority).
PRIORITY_MAX: Final = 1_000
PRIORITY_CHECK_S: Final = 0.5
PRIORITY_STABLE_S: Final = 10.0
"""A member must have been healthy for this long before the leader hands over to it."""
FLAPPING_FAILURES: Final = 3
FLAPPING_S: Final = 3600.0
"""The leader does not hand over to a member that has failed this often within this time."""
CHECKS_BETWEEN_FAILURES: Final = 4
"""Failures with fewer healthy checks between them count as one."""

# Advice on timers (raftd.duties.timer_advice).
ROUND_TRIPS_MIN: Final = 4
"""An election takes two round trips, and a failed one must time out well after that."""
ROUND_TRIPS_ADVISED: Final = 10
SYNCS_ADVISED: Final = 2
"""The advised election timeout spans this many round trips, as in etcd, and this many slow syncs."""
SLOW_SYNCS_IGNORED: Final = 2
"""This many syncs per check, or 1 % of them, may take any time: longer timers would not hide a rare pause."""
TIMER_CHECK_S: Final = 10.0
TIMER_ADVICE_REPEAT_S: Final = 3600.0

# Snapshots for other members (raftd.snapshots).
COPY_SYNCED_BYTES: Final = 8 * MIB
"""A copy of the tables is synced in steps of this size; larger syncs would delay the log's."""
COPY_TTL_S: Final = 600.0
"""A copy that has not been read for this long is deleted, even if a follower has yet to catch up, because it
keeps the log from being trimmed."""
COPY_SWEEP_S: Final = 2.0
"""How often the leader checks whether the copy is still needed."""
SNAPSHOT_BYTES_PER_S: Final = 64 * MIB
"""The rate limit per follower, which leaves bandwidth for other traffic."""
SNAPSHOT_WINDOW_BYTES: Final = 24 * MIB
"""The flow-control window of a fetch. It sustains that rate at round trips of 300 ms."""
SNAPSHOT_SILENCE_S: Final = 600.0
"""The fetch is retried if the leader sends nothing for this long. Before the first part, the leader writes a
copy, which takes a few seconds per GiB."""
SNAPSHOT_RETRY_S: Final = 1.0
"""The pause after a broken connection or a refusal."""
SNAPSHOT_PROGRESS_S: Final = 10.0
"""The interval between progress log lines."""
DEFRAGMENT_GAIN_BYTES: Final = 64 * MIB
"""Defragmenting, which restarts the node, is skipped if it would free less than this."""
COMPACTED_TIMEOUT_S: Final = 30.0
"""How long a defragmentation waits for a compaction in progress."""
COMPACTED_POLL_S: Final = 0.05
"""How often it checks whether the compaction has finished."""
PEERS_STABLE_S: Final = 4.0
"""How long all peers must have been connected before a defragmentation. A stopping node disconnects within
half of this."""
PEERS_STABLE_TIMEOUT_S: Final = 60.0
"""A defragmentation fails if other members stay disconnected for this long."""
MAX_TERMS_REMEMBERED: Final = 1_000
"""How many terms of applied entries are kept, to look up the term of a snapshot's last entry."""

# Services (raftd.services).
TRANSFER_RETRY_S: Final = 0.1
MAX_STREAM_READS: Final = 16_384
"""Pending reads per session stream; above this, the node stops reading from the stream."""

# Space (raftd.duties.space_alarm, raftd.duties.alarms).
QUOTA_BYTES: Final = MAP_SIZE_BYTES
"""The default quota, which in effect leaves the disk as the only limit. With a lower default, an upgrade
would block the writes of large clusters."""
RESERVED_BYTES: Final = 512 * MIB
"""A member with less space available for data raises NOSPACE. Deletes and compactions need space too, and the
log may still grow."""
SPARE_DISK_BYTES: Final = 128 * MIB
"""This much of it must be free on the file system: the log cannot use the tables' free pages, and a large
value does not fit into scattered ones."""
RESERVED_DIVISOR: Final = 8
SPARE_DISK_DIVISOR: Final = 16
"""On a small disk, the two reserves are the disk size divided by these, or it could hold little or no
data."""
SPACE_REGAINED_SHARE: Final = 0.9
"""NOSPACE is cleared when the member is back below this share of its limits."""
SPACE_CHECK_S: Final = 1.5
"""How often a member checks its space and reports to the leader. In this time, a fast disk fills less than
RESERVED_BYTES. When space is low, it checks more often."""
SPACE_CHECK_MIN_S: Final = 0.05
ALARM_CALL_S: Final = 1.0
"""The timeout for one alarm report to the leader."""
ALARM_TTL_S: Final = 5.0
"""A member's alarm expires this long after its last report, so that a dead member does not block the
cluster."""

# Reclaiming space (raftd.duties.space_reclamation).
COMPACT_AT_SHARE: Final = 0.8
"""Without a retention, history is compacted when the data reaches this share of the quota, or of the space
that is left for a copy of it."""
COMPACT_GROWTH_SHARE: Final = 0.1
"""It is compacted again only after the data has grown by this share, or by less when close to NOSPACE."""
WRITE_STALL_S: Final = 4.0
"""How long writes wait for a compaction to make room, before NOSPACE is raised. Less than their timeout."""
UNFLUSHED_QUOTA_DIVISOR: Final = 16
"""Space is measured only in flushed tables, so at most the quota divided by this stays unflushed."""
RECLAIM_CALL_S: Final = 2.0
FRAGMENTATION_CHECK_S: Final = 10.0
DEFRAGMENT_TURN_S: Final = 5.0
"""A member's turn to defragment ends this long after its last request, by when its restart has begun."""

# The report for `clientctl doctor` (raftd.monitoring.report).
REPORT_SAMPLE_S: Final = 60.0
USAGE_SAMPLES: Final = 24 * 60
USAGE_SAMPLES_MIN: Final = 10
SYNC_SAMPLES: Final = 5

# Comparison of the members' data (raftd.duties.corruption_check).
RECOMPARE_INTERVAL_S: Final = 60.0
"""The comparison interval while any member has a CORRUPT alarm."""
RECONNECT_COMPARE_INTERVAL_S: Final = 600.0
"""After a member reconnects, the members are compared unless they were within this time."""
COMPARISON_PAUSES: Final = 4.0
"""The pause between hashing steps, as a multiple of their duration: hashing uses a fifth of a CPU."""
COMPARISON_TIMEOUT_S: Final = 3600.0
COMPARISON_ATTEMPTS: Final = 3
"""A concurrent compaction makes the hashes incomparable."""
REPAIR_CHECK_S: Final = 1.0
"""How often a corrupt member tries to fetch correct data."""

# Watches (raftd.watch).
WATCH_OUTBOX_BYTES: Final = 256 * KIB
"""Bytes queued for one stream's client. Above this, the stream's watchers fall behind and catch up from the
history."""
WATCH_SLICE_WATCHERS: Final = 200
"""Deliveries between two yields to the event loop: about a millisecond."""
WATCH_CATCH_UP_WATCHERS: Final = 512
WATCH_READ_BYTES: Final = 1 * MIB
"""The size of one history read, which ends with the revision that reaches this."""
WATCH_ENTRY_BYTES: Final = 4 * MIB
"""A log entry's events are delivered from memory up to this size; larger ones are read from the tables."""
WATCH_QUEUED_BYTES: Final = max(scaled(16 * MIB), WATCH_ENTRY_BYTES)
"""The limit for unpublished events in memory; further ones are read from the tables."""
MAX_KEPT_BATCHES: Final = 4
"""Batches that are read just before a compaction, for watchers that have not received them yet."""
WATCH_CHANGE_OVERHEAD_BYTES: Final = 200
WATCH_STALLED_S: Final = 60.0
"""A stream is closed if its client reads nothing for this long, since it holds memory."""
WATCH_CATCH_UP_TIMEOUT_S: Final = 1.0
"""How long a new watch waits for the leader's commit index, before it starts from this node's state."""
MAX_WATCHES: Final = scaled(1_000_000)
"""Watches of all clients together (`raftd.shared.admission.shares`), at about 1 kB each."""
MAX_STREAM_WATCHES: Final = 10_000
"""Watches per stream; etcd has no such limit."""

# Leases (raftd.duties.leases, raftd.services.keepalive_forwarding).
MAX_EXPIRED_LEASES: Final = 256
"""Leases revoked by one command, and heap entries examined between two yields."""
EXPIRY_RETRY_S: Final = 0.1
MAX_LEASE_BATCH: Final = 4_096
"""Keepalives or TTL queries sent to the leader in one batch."""
MAX_PENDING_LEASE_CALLS: Final = 65_536
LEASE_EXCHANGE_S: Final = 1.0
"""The timeout for one batch; it is then retried, possibly at a new leader."""
LEASE_RETRY_S: Final = 0.02

LEAVE_QUEUE_S: Final = 1.0
"""The timeout for removing a cancelled caller's key from its queue (raftd.services.locks.wait_queue)."""
COMPACTION_PAUSE_S: Final = 0.005
"""Pause between two steps of a compaction (raftd.duties.compactor)."""
COMPACTION_STEP_S: Final = 0.02
"""One more step is proposed concurrently for each multiple of this that the last round took. So 25,000 old
versions per second are removed, however slow the replies."""
MAX_CONCURRENT_COMPACTION_STEPS: Final = 4
COMPACTION_RETRY_S: Final = 60.0
"""The pause after a failed step."""

READERS_POLL_S: Final = 0.05
READERS_POLLS: Final = 600
"""Before restarting from a snapshot, a node polls at this interval, this many times, until no thread reads
the old tables."""
SHUTDOWN_TRANSFER_S: Final = 1.0
SHUTDOWN_WATCHES_S: Final = 0.25
"""How long a stopping node waits for watchers to take their last progress notification."""
SHUTDOWN_SETTLE_S: Final = 0.1
"""A former leader keeps serving for this long, so that its clients can switch to the successor without
errors."""
SHUTDOWN_DRAIN_S: Final = 2.0
WRITER_CLOSE_S: Final = 5.0
# Detecting a hung node (raftd.monitoring.liveness).
SYNC_OVERDUE_S: Final = 10.0
TURN_OVERDUE_S: Final = 10.0
"""A node takes a turn at least every three heartbeats."""
MAX_NAMED_PROBLEMS: Final = 3
"""How many problems of a damaged directory are listed in its one-line error."""

# Users (raftd.services.auth.authentication, raftd.services.auth.token_renewals).
QUORUM_LOST_TIMEOUTS: Final = 3
"""After this many election timeouts without a leader, a node signs users in and saves snapshots from its own
state, so that an operator can recover the cluster."""
TOKENS_CACHED: Final = 65_536
TOKENS_PER_RENEWAL: Final = 512
"""Tokens that one command renews: about 10 ms of the apply thread."""
RENEWAL_RETRY_S: Final = 1.0
RENEWAL_CHECK_S: Final = 60.0
"""How often the leader checks whether the cluster time in the log is stale."""
