"""Limits and timeouts shared by several programs."""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

REQUEST_BYTES_MAX: Final = 3 * 512 * KIB
"""etcd's --max-request-bytes: the largest serialized request that may enter the log or travel on a shared
stream. Servers accept messages of more than twice this size (`raftd.shared.transport.options`), so a request
still fits with all its envelopes."""

RAISED_REQUEST_BYTES_MAX: Final = 8 * MIB
"""The upper limit for --max-request-bytes. Every member holds several of the largest requests in memory, and
processing them competes with heartbeats for the CPU."""
LARGE_MESSAGE_BYTES_MAX: Final = RAISED_REQUEST_BYTES_MAX + 2 * MIB
"""The largest message between members, and the largest request that a proxy forwards."""

BUMP_REVISION_MAX: Final = 1 << 60
"""The limit for --bump-revision. Revisions have 63 bits, so this leaves ample headroom for writes and further
bumps."""
BUMP_REVISION_AUTO: Final = -1
"""Stands for --bump-revision auto (`raftd.backup.revision_bump`)."""

REPLY_BYTES_MAX: Final = 512 * MIB
"""The largest reply to a read."""

REQUEST_TIMEOUT_S: Final = 5.0
"""A request without a deadline times out after this plus two election timeouts, as in etcd."""
DEADLINE_MARGIN_S: Final = 0.02
"""Servers stop waiting this long before the caller's deadline, so that their response still arrives in
time."""

TASK_PAUSE_S: Final = 0.5
"""The delay before a crashed background task is restarted."""

MIN_REVISION: Final = "raftd-min-revision"
"""Metadata key on a proxy's serializable read: the node responds only once it has reached this revision."""

RANGE_PARTS: Final = "raftd-range-parts"
"""Metadata key on a proxy's range read: into how many parts it would split a large range, to read them from
several nodes. The node then responds with the split points (`raftd.kv.requests.split_points`)."""

SMALL_REPLIES: Final = "raftd-small-replies"
"""Metadata key on a session stream, set to "true" by proxies. Reads with large replies are rejected on that
stream, where they would block other replies, and are retried as unary calls."""

PROXY_METADATA: Final = "raftd-proxy"
"""Metadata key on a proxy's calls to nodes, set to "true": they are for many clients, which the proxy has
already scheduled. A proxy's certificate says the same."""

CHECKED_AT_ONCE_BYTES: Final = 8 * KIB
"""Larger requests are validated on a worker thread: they may have hundreds of operations, at 10 µs each."""

KEEP_ALIVE_BATCH_MAX: Final = 1_024
"""The largest batch of one stream's keepalives that is sent to the leader and answered together."""

MAX_HEALTH_WATCHERS: Final = 1_024

BATCHES_AT_ONCE: Final = 64
"""How many batches of one session stream message are handled before yielding to other tasks."""

TABLE_HEARTBEAT_S: Final = 0.1
"""The interval between leader table heartbeats, which are sent when nothing changes."""

WATCH_FRAGMENT_BYTES: Final = 512 * KIB
"""The size of the events in one message, if the client requested fragments, as proxies do. A proxy needs
about 15 ms for a fragment of many small events. etcd's fragments are up to three times as large."""
WATCH_LEADERLESS_TIMEOUTS: Final = 3
"""A watch stream that requires a leader ends after this many election timeouts without one, as in etcd."""
WATCH_NOTIFY_S: Final = 600.0
"""The default for --watch-progress-notify-interval, the time between progress notifications to idle watches
that requested them; as in etcd."""
WATCH_NOTIFY_MIN_S: Final = 0.1
WATCH_NOTIFY_JITTER: Final = (1.0, 1.1)
"""The interval is multiplied by a random factor in this range, so that clients that connected together are
not all notified together."""
WATCH_SEND_BYTES: Final = 64 * KIB
"""Queued messages of one watch stream are sent in batches of up to this size. A larger message is sent
alone."""
WATCH_SENDS_PER_TURN: Final = 20
"""How many sends all watch streams together may make before yielding to other tasks."""
WATCH_SENDS_AT_ONCE: Final = 1000
"""The same limit for direct sends, which bypass the writer task when a stream's queue is empty and take about
10 µs each."""

BACKUP_REPORT_LASTS_S: Final = 15.0
"""For this long an uploader's report outranks worse ones, which may be those of a second uploader."""
