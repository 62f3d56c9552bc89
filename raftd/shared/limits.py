"""Bounds and times that more than one program applies."""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

REQUEST_BYTES_MAX: Final = 3 * 512 * KIB
"""etcd's --max-request-bytes: the largest serialized request that enters the log, or travels on a stream that
many share. A server takes messages of more than twice this (`raftd.shared.transport.options`), so whatever a
request is wrapped in on its way, it arrives (hazard 90)."""

RAISED_REQUEST_BYTES_MAX: Final = 8 * MIB
"""The most that --max-request-bytes can allow: every member holds some of the largest requests in memory, and
its heartbeats share the processor with them."""
LARGE_MESSAGE_BYTES_MAX: Final = RAISED_REQUEST_BYTES_MAX + 2 * MIB
"""The largest message between members, and the largest request that a proxy passes on."""

BUMP_REVISION_MAX: Final = 1 << 60
"""For --bump-revision. It leaves room for any number of writes and further bumps: revisions have 63 bits."""

REPLY_BYTES_MAX: Final = 512 * MIB
"""The largest reply to a read."""

REQUEST_TIMEOUT_S: Final = 5.0
"""A request without a deadline of its own is held this long plus two election timeouts, as in etcd."""
DEADLINE_MARGIN_S: Final = 0.02
"""Servers stop waiting this much before the caller's deadline, so that the answer still reaches it (hazard
92)."""

TASK_PAUSE_S: Final = 0.5
"""A background task that has failed unexpectedly begins anew after this."""

MIN_REVISION: Final = "raftd-min-revision"
"""Metadata of a proxy's serializable read: the node answers when it has reached this revision."""

RANGE_PARTS: Final = "raftd-range-parts"
"""Metadata of a proxy's range read: into how many parts it would divide a large range, to have several nodes
read it. The node then answers with the first keys of the parts (`raftd.kv.requests.split_points`)."""

SMALL_REPLIES: Final = "raftd-small-replies"
"""Metadata of a session stream, "true" from proxies: reads with large replies are refused there, because they
would hold up the others, and are asked for by calls of their own."""

CHECKED_AT_ONCE_BYTES: Final = 8 * KIB
"""A larger request is checked on a worker thread: it may have hundreds of operations, at 10 µs each."""

KEEP_ALIVES_TOGETHER: Final = 1_024
"""So many keepalives of a stream are sent to the leader at once, and answered at once."""

MAX_HEALTH_WATCHERS: Final = 1_024

BATCHES_AT_ONCE: Final = 64
"""Batches of one message on a session stream that are handled before other tasks get their turn."""

TABLE_HEARTBEAT_S: Final = 0.1
"""The leader table is sent this often when nothing changes."""

WATCH_FRAGMENT_BYTES: Final = 512 * KIB
"""Events in one message, where a client asked for fragments, as proxies do: one with very many small events
takes them some 15 ms. etcd's messages are up to three times as large."""
WATCH_LEADERLESS_TIMEOUTS: Final = 3
"""A watch stream that wants a leader ends after so many election timeouts without one, as in etcd."""
WATCH_NOTIFY_S: Final = 600.0
"""Time between notifications of progress to idle watches that asked for them, unless
--watch-progress-notify-interval says another one; as in etcd."""
WATCH_NOTIFY_MIN_S: Final = 0.1
WATCH_NOTIFY_JITTER: Final = (1.0, 1.1)
"""The time is multiplied by a factor between these, so that clients that came together are not all notified
together."""
WATCH_SEND_BYTES: Final = 64 * KIB
"""Messages that wait for one watch stream are sent together up to this size; a larger one is sent alone."""
WATCH_SENDS_PER_TURN: Final = 20
"""So often all watch streams together send before other work gets its turn."""
WATCH_SENDS_AT_ONCE: Final = 1000
"""The same for messages that need no task, because nothing else waits for their stream: some 10 µs each."""
