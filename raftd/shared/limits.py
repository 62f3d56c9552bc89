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

ATTEMPT_S: Final = 1.0
"""The timeout of an internal request that will be retried, or that has a fallback."""

POLL_S: Final = 0.02
"""The polling interval while waiting for something that is about to happen."""
RETRY_S: Final = 0.1
"""The pause before a server is asked or dialed again."""
CHECK_S: Final = 0.5
"""The interval of a cheap periodic check."""
INTERVAL_S: Final = 1.0
"""The interval of background work that involves another server, and the pause after such work has failed."""
SLOW_INTERVAL_S: Final = 10.0
HOUSEKEEPING_S: Final = 60.0
"""`SLOW_INTERVAL_S` is the interval of costly periodic work, and `HOUSEKEEPING_S` that of work that is not
urgent."""
REMINDER_S: Final = 3600.0
"""The interval between warnings about a lasting problem."""

CACHE_ENTRIES: Final = 1024
"""The size of a cache with an entry for each server, certificate or set of metadata."""
CAUGHT_UP_ENTRIES: Final = 1_000
"""A member that lags by fewer entries than this can be promoted without slowing down commits."""


COMMANDS_AT_ONCE: Final = 4_096
"""The most commands in one log entry, and in one step of a session stream."""

LEADERLESS_TIMEOUTS: Final = 3
"""After this many election timeouts without a leader, the quorum counts as lost. As in etcd, streams that
require a leader are then ended. A node also starts to authenticate users and save snapshots from its local
state, so that an operator can recover the cluster."""

TABLE_HEARTBEAT_S: Final = 0.1
"""The interval between leader table heartbeats, which are sent when nothing changes."""

WATCH_FRAGMENT_BYTES: Final = 512 * KIB
"""The size of the events in one message, if the client requested fragments, as proxies do. A proxy needs
about 15 ms for a fragment of many small events. etcd's fragments are up to three times as large."""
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
"""Like `WATCH_SENDS_PER_TURN`, but for direct sends, which bypass the writer task when a stream's queue is
empty and take about 10 µs each."""

BACKUP_REPORT_LASTS_S: Final = 15.0
"""For this long, a backup uploader's report takes precedence over worse reports, which may come from a second
uploader."""

LOG_LINES: Final = 20
"""A log that clients can flood, such as the log of refused requests, gets at most this many lines per
`SLOW_INTERVAL_S`. Further events are only counted."""
SHUTDOWN_STEP_S: Final = 1.0
"""How long a stopping server waits in each step of its shutdown: for a successor, for the disk, or for its
clients to disconnect."""
