"""Every bound of raftd, in one place. Its flags are in `raftd.options`, the core's bounds in
`raftd.core.config`, the state machine's in `raftd.kv.limits`, the store's in `raftd.store.limits`."""

from typing import Final

from raftd.shared.limits import KIB, MIB
from raftd.store.limits import MAP_SIZE_BYTES

TICK_MS: Final = 5
"""The unit of Raft's clock."""
HEARTBEATS_PER_ELECTION_TIMEOUT: Final = 5
"""A follower may miss at least so many heartbeats before it doubts its leader; etcd demands the same."""

# Commands that are not decided yet (raftd.node.proposals). Above these bounds a write is refused before the
# log.
MAX_PENDING_COMMANDS: Final = 32_768
MAX_PENDING_BYTES: Final = 64 * MIB
# One log entry. A single larger command travels alone.
MAX_ENTRY_BYTES: Final = 256 * KIB
MAX_ENTRY_COMMANDS: Final = 4_096

# Reads (raftd.node.read_scheduler).
MAX_PENDING_READS: Final = 65_536
MAX_READ_BATCH: Final = 512
MAX_READ_BATCH_BYTES: Final = 4 * MIB
"""Bytes of replies; the read that reaches this is the batch's last."""
GETS_TOGETHER: Final = 32
"""Gets of one message that are read as one. With the largest possible values they take 48 MiB."""
MAX_PAGE_BATCH: Final = 16
"""Ranges of at most PAGE_KEYS keys that a thread reads in one go: to change threads costs as much as one."""
PAGE_KEYS: Final = 500
MIN_PAGE_WEIGHT: Final = 100
"""A page of fewer keys takes about as long as one of so many."""
INLINE_READ_KEYS: Final = 16 * PAGE_KEYS
"""Small reads of so many keys together are executed without a change of threads."""
INLINE_RANGE_TABLE_KEYS: Final = 200_000
"""With more keys ranges are read by another thread: to count those behind a page may take milliseconds."""
MAX_CONCURRENT_SCANS: Final = 2
"""More ranges at once would not be faster, because they share the GIL, and would hold up the node itself."""
LARGE_REPLY_BYTES: Final = 1 * MIB
"""A range whose reply is larger begins again when it is its turn: one after the other, so that their memory
has a bound and small ranges do not wait for them."""
LARGE_RANGE_CALL_BYTES: Final = 4 * MIB
"""The same for a range with a call of its own, which holds up nobody on a stream. Kubernetes' pages have
up to about as much, and to begin again takes a fifth of their time."""
LARGE_REPLIES_BYTES: Final = 512 * MIB
"""While clients have so much to take, the next large reply waits."""
SNAPSHOT_MESSAGE_BYTES: Final = 256 * 1024
"""A part of a snapshot that a client is sent at a time."""
SNAPSHOT_SPARE_BYTES: Final = 256 * MIB
"""Free disk space that a snapshot leaves, or SPARE_ROOM_PART of a small disk: without any the node would
stop."""
SNAPSHOT_STALLED_S: Final = 60.0
"""A client that takes nothing of its snapshot for so long is refused the rest: the file takes disk space."""
READ_RETRY_S: Final = 0.01
IDLE_FLUSH_S: Final = 0.2
"""If nothing was written for so long, and somebody reads, the tables are committed."""
READ_SWEEP_S: Final = 0.1

# Peers (raftd.peers).
GATHER_TICKS: Final = 10
"""For so long a follower may lack entries that a majority commits without it. Each append costs it a turn and
a sync, and a message that only tells of a commit costs another turn."""

PEER_FORMAT: Final = 4
REDIAL_MIN_S: Final = 0.02
REDIAL_MAX_S: Final = 0.5
IDENTIFY_TIMEOUT_S: Final = 1.0
IDENTIFY_RETRY_S: Final = 0.1

# Members (raftd.duties.member_changes, raftd.peers.joining).
MAX_MEMBERS: Final = 15
"""Each member costs its leader messages for every entry."""
CAUGHT_UP_ENTRIES: Final = 1_000
"""A member that lacks fewer entries can become a voter without holding the others up."""
PROMOTION_CHECK_S: Final = 0.2
PROMOTION_TIMEOUT_S: Final = 5.0
JOIN_TIMEOUT_S: Final = 5.0
JOIN_RETRY_S: Final = 1.0

# Snapshots for other members (raftd.snapshots).
COPY_SYNCED_BYTES: Final = 8 * MIB
"""A copy of the tables goes to the disk in steps of this size: the log's syncs would wait for more."""
COPY_KEPT_S: Final = 600.0
"""A copy that nobody has read for so long is deleted even if a follower has not come back with it: the log
cannot be trimmed meanwhile."""
COPY_SWEEP_S: Final = 2.0
"""So often the leader looks if the copy is still needed."""
SNAPSHOT_BYTES_PER_S: Final = 64 * MIB
"""The most that one follower is sent, so that the network has room for everything else."""
SNAPSHOT_SILENCE_S: Final = 600.0
"""A leader that sends nothing for so long is asked again. Before the first part it writes a copy, which takes
some seconds per GiB."""
SNAPSHOT_RETRY_S: Final = 1.0
"""Pause after a connection that broke, or a refusal."""
SNAPSHOT_PROGRESS_S: Final = 10.0
"""Between two lines of the log about the progress."""
DEFRAGMENT_GAIN_BYTES: Final = 64 * MIB
"""For less unused space in the data file a node does not start anew."""
COMPACTED_TIMEOUT_S: Final = 30.0
"""A defragmentation waits so long for a compaction that is under way."""
COMPACTED_POLL_S: Final = 0.05
"""So often it looks whether the compaction has ended."""
OTHERS_WELL_S: Final = 4.0
"""A node that was told to stop ends its connections within half of this."""
OTHERS_WELL_TIMEOUT_S: Final = 60.0
"""A defragmentation waits so long for members that are away, and then is refused."""
MAX_TERMS_REMEMBERED: Final = 1_000
"""Terms of applied entries, to tell the one of a snapshot's last entry."""

# Services (raftd.services).
TRANSFER_RETRY_S: Final = 0.1
MAX_STREAM_READS: Final = 16_384
"""Unanswered reads of one session stream; above it nothing more is taken from the stream."""

# Space (raftd.duties.space_alarm, raftd.duties.alarms).
QUOTA_BYTES: Final = MAP_SIZE_BYTES
"""The most that a member's data may take, unless its operator wants another bound: the disk decides. With a
lower one an upgrade would stop the writes of large clusters."""
SPARE_ROOM_BYTES: Final = 512 * MIB
"""With less room for its data a member lacks space. Deletes and compactions need some too, and the log may
still grow."""
SPARE_DISK_BYTES: Final = 128 * MIB
"""So much of that room must be on the disk itself: the log cannot use what data have left, and a large value
finds no place in single free pages."""
SPARE_ROOM_PART: Final = 8
SPARE_DISK_PART: Final = 16
"""On a small disk such parts of it are enough, or it could take little data or none."""
SPACE_REGAINED_SHARE: Final = 0.9
"""A member that lacks space has enough again when it is below this share of its bounds."""
SPACE_CHECK_S: Final = 1.5
"""So often a member looks at its space and tells the leader: within that time a fast disk takes less than
SPARE_ROOM_BYTES. With little room it looks more often."""
SPACE_CHECK_MIN_S: Final = 0.05
ALARM_CALL_S: Final = 1.0
"""Time for telling the leader; then it is told again."""
ALARM_KEPT_S: Final = 5.0
"""For so long a member's alarm counts after it was last told of: a member that is gone holds up nobody."""

# Comparison of the members' data (raftd.duties.corruption_check).
COMPARED_AGAIN_S: Final = 60.0
"""While some member has the alarm CORRUPT, the members are compared so often."""
RETURNED_COMPARED_S: Final = 600.0
"""After a member has come back, the members are compared if they were not for so long."""
COMPARISON_PAUSES: Final = 4.0
"""Pauses between the steps of a sum, as a multiple of their duration: a sum takes a fifth of a processor."""
COMPARISON_TIMEOUT_S: Final = 3600.0
COMPARISON_ATTEMPTS: Final = 3
"""If a compaction comes between, the sums cannot be compared."""
MEND_CHECK_S: Final = 1.0
"""So often a member whose data are wrong tries to get others."""

# Watches (raftd.watch).
WATCH_OUTBOX_BYTES: Final = 256 * KIB
"""Bytes that wait for one stream's client; above it the stream's watchers are served from the history."""
WATCH_SLICE_WATCHERS: Final = 200
"""Deliveries without a break: about a millisecond of the Trio thread."""
WATCH_CATCH_UP_WATCHERS: Final = 512
WATCH_READ_BYTES: Final = 1 * MIB
"""Events in one reading of the history; it ends with the revision that reaches this."""
WATCH_ENTRY_BYTES: Final = 4 * MIB
"""Events of one log entry that go to the watchers from memory; more are read from the tables."""
WATCH_QUEUED_BYTES: Final = 16 * MIB
"""Events in memory that have not been published yet; above it, too, they are read from the tables."""
MAX_KEPT_BATCHES: Final = 4
"""Batches that are read ahead of a compaction, for watchers that have not been shown them yet."""
WATCH_CHANGE_OVERHEAD_BYTES: Final = 200
WATCH_STALLED_S: Final = 60.0
"""A stream whose client takes nothing for so long is ended (hazard 93)."""
WATCH_PRESENT_TIMEOUT_S: Final = 1.0
"""A new watch waits so long for the leader's commit index; then it begins at what this node has."""
MAX_STREAM_WATCHES: Final = 10_000
"""Watches on one stream; etcd has no such bound."""

# Leases (raftd.duties.leases, raftd.services.lease).
MAX_EXPIRED_LEASES: Final = 256
"""Leases that one command revokes, and steps of the countdown without a break."""
EXPIRY_RETRY_S: Final = 0.1
MAX_LEASE_BATCH: Final = 4_096
"""Keepalives and questions that go to the leader together."""
MAX_PENDING_LEASE_CALLS: Final = 65_536
LEASE_EXCHANGE_S: Final = 1.0
"""Time for one batch at the leader; then it is tried again, perhaps at another leader."""
LEASE_RETRY_S: Final = 0.02

LEAVE_QUEUE_S: Final = 1.0
"""Time for taking the key of a caller that has left out of its queue (raftd.services.locks.wait_queue)."""
COMPACTION_PAUSE_S: Final = 0.005
"""Pause between two steps of a compaction (raftd.duties.compactor)."""
COMPACTION_STEP_S: Final = 0.02
"""For each such time that the last step took, one more is taken at once: 25,000 old versions per second go,
however late the answers are."""
COMPACTION_STEPS_TOGETHER: Final = 4
COMPACTION_RETRY_S: Final = 60.0
"""Pause after a step that has failed."""

READS_LEFT_POLL_S: Final = 0.05
READS_LEFT_POLLS: Final = 600
"""A node that starts anew from a snapshot looks so often, and that many times, if threads still read the old
tables."""
SHUTDOWN_TRANSFER_S: Final = 1.0
SHUTDOWN_SETTLE_S: Final = 0.1
"""A former leader goes on serving for so long: its clients take up the successor first, and are not cut
off."""
SHUTDOWN_DRAIN_S: Final = 2.0
WRITER_CLOSE_S: Final = 5.0
# Signs that a node hangs (raftd.monitoring.liveness).
SYNC_OVERDUE_S: Final = 10.0
TURN_OVERDUE_S: Final = 10.0
"""A node takes a turn at least every three heartbeats."""
MAX_NAMED_PROBLEMS: Final = 3
"""Problems of a damaged directory that are named in the one line that refuses it."""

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
