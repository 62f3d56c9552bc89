"""Limits and defaults of the client library and the command line. Sizes are in bytes, times in seconds."""

import math
from dataclasses import dataclass
from typing import Final

from clientctl.arguments.default_timeouts import DIAL_TIMEOUT_S as DIAL_TIMEOUT_S
from clientctl.arguments.default_timeouts import TIMEOUT_S as TIMEOUT_S
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD as COMMAND_BYTES_OVERHEAD
from raftd.shared.session.limits import DEADLINE_GRAIN_S as DEADLINE_GRAIN_S
from raftd.shared.session.limits import READ_BATCH_MIN as READ_BATCH_MIN
from raftd.shared.session.limits import REMAINING_MS_MAX as REMAINING_MS_MAX
from raftd.shared.session.limits import RETRY_CUTOFF_S as RETRY_CUTOFF_S
from raftd.shared.session.limits import PipelineLimits as PipelineLimits
from raftd.shared.session.limits import SessionLimits as SessionLimits


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """Connection limits of one `Client`."""

    # Backoff after all endpoints have failed in turn: exponential, with jitter, to avoid retry storms.
    redial_pause_min_s: float = 0.02
    redial_pause_max_s: float = 0.5
    # How many consecutive leader redirects the client follows without getting a request served.
    leader_hints_max: int = 8
    # Timeout for closing the session on exit, which lets the server drop it right away.
    close_timeout_s: float = 0.1


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """Limits on the watches of one client."""

    watches_max: int = 100_000
    # Unread events per watch, and their size. Beyond these, the watch is cancelled on the server and
    # recreated once its reader has caught up, so a slow reader stalls neither other watches nor the server.
    waiting_events_max: int = 4096
    waiting_bytes_max: int = 16 << 20
    # Create requests in flight.
    creations_max: int = 256
    # How many consecutive times the server may cancel a watch without delivering an event.
    cancellations_max: int = 8


@dataclass(frozen=True, slots=True)
class LeaseLimits:
    """Limits on the leases, locks and elections of one client."""

    leases_max: int = 100_000
    # Renewals per batch.
    renewals_max: int = 256
    # As in etcd's clients, a lease is renewed after a third of its TTL, but no more often than this.
    renewal_pause_min_s: float = 0.5
    # A renewal that is unanswered for this long is retried on another server.
    answer_timeout_s: float = 5.0
    # How long each step of releasing a lock, an election or a lease is awaited. After that, the release
    # continues in the background.
    release_timeout_s: float = 2.0


FAILURE_LOGGED_S: Final = 4.0
"""Background work logs a warning once it has failed for this long. A failover is shorter, and a call with the
default timeout is longer."""

FAILURE_FORGOTTEN_S: Final = 60.0
"""If all failing work was given up this long ago, the next failure gets a warning of its own."""

REPORTS_WAITING_MAX: Final = 10_000
"""While a program's log handler hangs, only this many of the latest records and warnings wait for it."""

REPORTS_AT_EXIT_S: Final = 2.0
"""How long they may delay the program's exit."""

KEY_CHECKS_PER_TTL: Final = 4
"""How often a holder's key is read. That leaves time for the reply within a third of the TTL."""

SUSPENSION_CHECK_S: Final = 0.5
"""How often a client with leases looks whether its machine was suspended, which no timer notices."""

SUSPENSION_MIN_S: Final = 0.01
"""Clocks that have drifted apart by less were only read at different moments."""

LEASE_MARGIN_S: Final = 0.05
"""A holder gives up an unrenewed lease this much before its TTL ends, to cancel its block in time."""

CLOCK_DRIFT_MAX: Final = 0.001
"""It also allows for a server's clock that is faster by this fraction. NTP slews each clock by up to half."""

TXN_OPERATIONS: Final = 128
"""etcd's default limit on the operations in a transaction."""


@dataclass(frozen=True, slots=True)
class MirrorLimits:
    """Batch size and retry limits of a `clientctl.mirror.Mirror`."""

    operations_max: int = TXN_OPERATIONS
    # Keys and values per transaction, unless a single change is larger. etcd accepts 1.5 MiB.
    bytes_max: int = 1 << 20
    # Exponential backoff after a failed call. Calls are retried for as long as the mirror runs.
    pause_min_s: float = 0.1
    pause_max_s: float = 5.0
    # How many consecutive conflicts with another writer of the same destination key are tolerated.
    rivals_max: int = 100
    # How many leases are looked up, granted or renewed at a time.
    lease_calls_max: int = 256
    # The TTL of a copy whose original's lease has already ended, so that the key's next change is on its way.
    ended_ttl_s: int = 5


BULK_CALLS_MAX: Final = 8
"""How many calls `export` and `import` have in flight."""
IMPORT_BATCH_BYTES: Final = 512 << 10
"""Keys and values per transaction of `import`, unless a single key is larger."""
IMPORT_LINE_BYTES_MAX: Final = 64 << 20
"""The longest line of `import`: the largest value that a node can take, with an escape for each byte."""
IMPORT_DOCUMENT_BYTES_MAX: Final = 512 << 20
"""The largest file in a format that `import` has to hold in memory."""
IMPORT_ATTEMPTS_MAX: Final = 100
"""How often `import` tries to write a key while others write it, or keys beside it."""
IMPORT_RETRY_S: Final = 60.0
"""How long `import` waits for a cluster that has stopped answering."""
LEASE_TTL_S_MAX: Final = 9_000_000_000
"""The longest TTL that servers grant."""

HISTORY_CHANGES: Final = 1000
"""How many of the newest changes `clientctl.history` returns by default."""
REVERT_KEYS_MAX: Final = (TXN_OPERATIONS // 2) ** 2
"""The most keys that `clientctl.history` reverts in one transaction."""
REVERT_BYTES_MAX: Final = 64 << 20
"""The total size of those keys' past and current values, which are held in memory."""
REVERT_PART_BYTES: Final = 1 << 20
"""Keys and values per transaction of `clientctl.undelete`, unless a single key is larger. etcd accepts
1.5 MiB."""
HISTORY_KEYS_PER_READ: Final = 16
"""Keys per call when `clientctl.history` reads past and current values."""

FOLDER_ENTRIES: Final = 100
"""Folders and keys per page of `clientctl.folders`."""
FOLDER_KEYS: Final = 200
"""Keys per call when searching for folders."""
FOLDER_DISTANCES: Final = (*range(1, 13), *(12 << doubled for doubled in range(1, 9)))
"""How far ahead to probe for the next folders, in multiples of the distance between the last two."""
FOLDERS_COUNTED: Final = 25
"""Folders per call when counting their keys."""
FOLDER_S: Final = 0.4
"""Time budget for finding a page's entries (more if the first read took longer), and again for counting."""

MIRROR_REPORT_S: Final = 30.0
"""How often `make-mirror` prints the number of mirrored keys; the same as etcdctl."""


@dataclass(frozen=True, slots=True)
class Load:
    """A workload for `check`: `clients` concurrent writers, until `seconds` or `keys` is reached."""

    clients: int
    writes_per_s: float = math.inf
    seconds: float = math.inf
    keys: float = math.inf


PERF_LOADS: Final = {
    "s": Load(clients=50, writes_per_s=150, seconds=60),
    "m": Load(clients=200, writes_per_s=1000, seconds=60),
    "l": Load(clients=500, writes_per_s=8000, seconds=60),
    "xl": Load(clients=1000, writes_per_s=15_000, seconds=60),
}
"""The workloads of `check perf`; the same as etcdctl's."""

DATASCALE_LOADS: Final = {
    "s": Load(clients=50, keys=10_000),
    "m": Load(clients=200, keys=100_000),
    "l": Load(clients=500, keys=1_000_000),
    "xl": Load(clients=1000, keys=3_000_000),
}
"""The workloads of `check datascale`; the same as etcdctl's."""

PERF_SHARE_MIN: Final = 0.9
"""`check perf` fails below this fraction of the workload's target write rate."""

PERF_SLOWEST_MAX_S: Final = 0.5
"""`check perf` fails if one write takes longer."""

PERF_DEVIATION_MAX_S: Final = 0.1
"""`check perf` fails if the standard deviation of the latency is larger."""

CHECK_CLEANUP_S: Final = 30.0
"""Timeout for each cleanup step after a check: deleting a batch of keys, compacting, defragmenting."""

CHECK_DELETED_KEYS: Final = 2000
"""Keys per delete when a check cleans up."""

CHECK_PROGRESS_S: Final = 1.0
"""A check shows its progress on a terminal this often."""

METRICS_TIMEOUT_S: Final = 5.0
"""Timeout for fetching a server's metrics."""

METRICS_BYTES_MAX: Final = 16 << 20
"""The largest metrics response that is read."""

LOCK_TTL_S: Final = 10
"""Seconds until a crashed holder's lock is released; etcdctl's default."""

ELECTION_TTL_S: Final = 60
"""Seconds until a crashed leader loses its leadership; etcdctl's default."""

LEAD_TTL_S: Final = 5
"""Seconds until a crashed leader of `Client.lead` is replaced. It outlasts an election among the nodes."""

UPDATE_PAUSE_MIN_S: Final = 0.004
UPDATE_PAUSE_MAX_S: Final = 0.25
"""After a conflict, an update pauses for a random time below a bound that doubles between these two."""

LOCK_FAILURES_KEPT: Final = 64
"""A held lock remembers this many callers who have failed to acquire it, to refuse their `release`."""

UPDATE_FAIR_SHARE: Final = 0.1
"""An update blames a server only for a call that had at least this fraction of the timeout."""

UPDATE_CONFLICTS_MAX: Final = 1000
"""An update gives up after this many conflicts, which take about two minutes."""

JOB_RETRY_DELAY_S: Final = 1
JOB_RETRY_DELAY_MAX_S: Final = 600
"""By default, a failed job waits for a time that doubles with each attempt, between these two."""

JOB_DELAY_MAX_S: Final = 100 * 366 * 24 * 3600
"""The longest delay of a job."""

JOB_MOVED_BYTES_MAX: Final = 256
"""A retry moves a job to its due time only if its value is at most this large, and so smaller than the keys
that an attempt writes anyway. A larger job waits in its place, because each move would store it again."""

JOB_ISOLATION_MAX_S: Final = 30.0
"""A job that runs alone, because its workers have died, waits this long at most for the client's other jobs
to end, and holds up the next ones for as long."""

JOBS_FIRST_PAGE: Final = 8
JOBS_PER_PAGE: Final = 512
"""The number of jobs whose keys a client reads at once doubles with each read, between these two."""

JOBS_LOOKAHEAD_S: Final = 20
"""A client knows the first jobs that are due within this time. It must exceed `JOBS_LINGER_S`, after which an
idle client checks that."""

JOBS_KNOWN_MAX: Final = 4096
"""A client that knows more unclaimed jobs than this forgets the newer ones until it needs them."""

JOBS_SPREAD_MAX: Final = 512
"""A client that meets conflicts may pass over this many of the oldest free jobs."""

JOBS_PAUSE_MAX_S: Final = 0.05
"""If there are fewer, it pauses for a random time instead, up to this long."""

JOBS_WATCH_LAG_S: Final = 0.5
"""A wait for a job that is shorter than this reads the queue before it times out, and does not rely on the
watch alone."""

JOBS_LINGER_S: Final = 10.0
"""A client keeps its lease and its watch on a queue for this long after its last worker has left."""

CATCH_UP_REQUEST_S: Final = 1.0
"""The timeout of one request of `endpoint caught-up`."""

CATCH_UP_RETRY_S: Final = 0.1
"""The pause between polling rounds of `endpoint caught-up`."""

ROUND_PAUSE_S: Final = 0.1
"""The pause before an administrative call is retried after all endpoints have failed."""

MEMBER_DIALS_MAX: Final = 50
"""How often a member's address is dialled while it leads to other members, as a load balancer's does."""

HISTORY_TIMEOUT_S: Final = 3.0
"""How long a client that reconnects waits for a proxy to find its cluster, before it fails over."""

LEADER_CHECK_S: Final = 0.25
"""While a server serves none of a client's operations, the client asks it for its leader this often."""

LEADER_SEARCH_S: Final = 1.0
"""If that server has no leader, the client waits this long for each round trip to another endpoint."""

STALE_AFTER_S: Final = 10.0
"""A cache is stale if no server has confirmed it for this long. It checks three times per period."""

CACHE_RETRY_S: Final = 0.1
"""How long a cache waits after a failure, and between checks of whether its watch has caught up."""

CACHE_PROGRESS_REQUESTS: Final = 3
"""How often a cache asks whether its watch has caught up, before it has the server scan its prefix."""

SCHEDULE_CHECK_S: Final = 60.0
"""A waiting scheduler rereads the clock and the last run at least this often: either may have been reset."""
