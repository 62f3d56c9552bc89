"""Limits and defaults that several modules of the library or the commands share. Sizes are in bytes, times in
seconds."""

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
"""Background work logs a warning once it has failed for this long. That is longer than a failover, which
needs no warning, and shorter than the default timeout of a call."""


SUSPENSION_CHECK_S: Final = 0.5
"""How often a client with leases checks whether its machine was suspended. Timers stand still in that
time."""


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
    # How many leases are looked up, granted or revoked at a time.
    lease_calls_max: int = 256
    # How often the mirror checks that the source is reachable. It renews copied leases only while it is.
    source_check_s: float = 1.0
    # The TTL of a copied key whose lease has already ended at the source. The TTL can be short, because the
    # watch is about to deliver the key's next change.
    ended_ttl_s: int = 5


BULK_CALLS_MAX: Final = 8
"""How many calls `export` and `import` have in flight."""

HISTORY_CHANGES: Final = 1000
"""How many of the newest changes `clientctl.history` returns by default."""
REVERT_KEYS_MAX: Final = (TXN_OPERATIONS // 2) ** 2
"""The most keys that `clientctl.history` reverts in one transaction."""


METRICS_TIMEOUT_S: Final = 5.0
"""Timeout for fetching a server's metrics."""


LOCK_TTL_S: Final = 10
"""Seconds until a crashed holder's lock is released; etcdctl's default."""

ELECTION_TTL_S: Final = 60
"""Seconds until a crashed leader loses its leadership; etcdctl's default."""

LEAD_TTL_S: Final = 5
"""Seconds until a crashed leader of `Client.lead` is replaced. It outlasts an election among the nodes."""


JOB_ATTEMPTS: Final = 5
"""How often `Queue.work` tries a job by default."""
JOBS_LISTED: Final = 100
"""The default size of a page of `Queue.jobs`."""
JOB_RETRY_DELAY_S: Final = 1
JOB_RETRY_DELAY_MAX_S: Final = 600
"""The default first and longest delay before a failed job is retried. The delay doubles with each attempt."""


JOBS_FIRST_PAGE: Final = 8
JOBS_PER_PAGE: Final = 512
"""How many jobs a client lists in its first read, and at most. The page size doubles with each read."""


JOBS_SPREAD_MAX: Final = 512
"""After conflicts with other clients, a client picks among the oldest free jobs, and skips up to this
many."""


CATCH_UP_REQUEST_S: Final = 1.0
"""The timeout of one request of `endpoint caught-up`."""


ROUND_PAUSE_S: Final = 0.1
"""The pause before an administrative call is retried after all endpoints have failed."""


LEADER_SEARCH_S: Final = 1.0
"""How long the client allows for each round trip when it asks the endpoints who the leader is."""

STALE_AFTER_S: Final = 10.0
"""A cache is stale if no server has confirmed it for this long. It checks three times per period."""
