"""All bounds of the client library and of the command line. Sizes are in bytes, times in seconds.

proxyd uses `Pipeline` and `Session` too, with limits of its own.
"""

import math
from dataclasses import dataclass
from typing import Final

from clientctl.internal.call_limits import DIAL_TIMEOUT_S as DIAL_TIMEOUT_S
from clientctl.internal.call_limits import TIMEOUT_S as TIMEOUT_S


@dataclass(frozen=True, slots=True)
class PipelineLimits:
    """The pending operations of one `Pipeline`, the size of its messages, and its pauses."""

    operations_max: int = 8192
    bytes_max: int = 32 << 20
    # The size of a message. A larger command gets a message of its own. Both servers receive up to 4 MiB.
    message_bytes_max: int = 256 << 10
    # With a bound on the operations of a message, the server begins on the first ones while this program
    # still encodes the others.
    message_operations_max: int = 512
    # Fewer unsent commands than these wait for more, as long as a larger number is sent and unanswered.
    message_operations_worth: int = 64
    # The pause in sending after an answer UNAVAILABLE. It is doubled each time, then jittered (hazard 95).
    pause_min_s: float = 0.02
    pause_max_s: float = 0.32


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """The window of one session, the commands without a known result, and the session's registration."""

    # The replicated session takes numbers up to 4096 beyond the first outstanding one.
    window_operations_max: int = 4096
    window_bytes_max: int = 8 << 20
    # How many sessions are tried for one command, when each expires before the command can run.
    registrations_max: int = 3
    # One registration serves all callers. It may take as long as the caller that began it can wait, so that
    # the server can say in time why it fails. The minimum is for callers with very short timeouts: each would
    # else leave an unused session at the server.
    registration_timeout_min_s: float = 1.0
    registration_timeout_max_s: float = 5.0


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """The connections of one `Client`."""

    # The pause after all endpoints have failed in turn. It is doubled each time, then jittered (hazard 95).
    redial_pause_min_s: float = 0.02
    redial_pause_max_s: float = 0.5
    # How many times in a row the client goes to the leader that a node names, without an answer in between.
    leader_hints_max: int = 8
    # The time for telling the server at the end that the session is over, so that it can forget it at once.
    close_timeout_s: float = 0.1


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """The watches of one client."""

    watches_max: int = 100_000
    # The unread events of one watch, and their bytes. With more, the watch is cancelled at the server, and
    # created again once its reader has caught up. So a slow reader holds up neither other watches nor the
    # server.
    waiting_events_max: int = 4096
    waiting_bytes_max: int = 16 << 20
    # Creations that are sent and unanswered.
    creations_max: int = 256
    # How many times the server may cancel a watch without sending it an event in between.
    cancellations_max: int = 8


@dataclass(frozen=True, slots=True)
class LeaseLimits:
    """The leases of one client, and its locks and elections."""

    leases_max: int = 100_000
    # Renewals that are sent together.
    renewals_max: int = 256
    # A lease is renewed when a third of its time has passed, as by etcd's clients, but at most this often.
    renewal_pause_min_s: float = 0.5
    # After this time without an answer, a renewal is repeated at another server.
    answer_timeout_s: float = 5.0
    # The time for releasing a lock, an election or a lease. After it the lease expires by itself.
    release_timeout_s: float = 2.0


TXN_OPERATIONS: Final = 128
"""etcd's limit for a transaction, unless a server is started with another one."""


@dataclass(frozen=True, slots=True)
class MirrorLimits:
    """What a `clientctl.mirror.Mirror` writes at once, and its pauses."""

    operations_max: int = TXN_OPERATIONS
    # Keys and values of one transaction, unless one alone is larger. etcd takes 1.5 MiB.
    bytes_max: int = 1 << 20
    # The pause after a call has failed, doubled each time. It is repeated for as long as the mirror runs.
    pause_min_s: float = 0.1
    pause_max_s: float = 5.0
    # How many times in a row the destination may find that somebody else has changed the same key.
    rivals_max: int = 100


HISTORY_CHANGES: Final = 1000
"""The newest changes that `clientctl.history` returns, unless it is asked for more."""
TAKEN_BACK_MAX: Final = (TXN_OPERATIONS // 2) ** 2
"""Keys that `clientctl.history` takes back at once."""
TAKEN_BACK_BYTES_MAX: Final = 64 << 20
"""The values of these keys, past and present, that it holds."""
VALUES_AT_ONCE: Final = 16
"""Keys of which it reads the past and the present value by one call."""

FOLDER_ENTRIES: Final = 100
"""Folders and keys that `clientctl.folders` returns at once."""
FOLDER_KEYS: Final = 200
"""Keys that it reads at once."""
FOLDER_DISTANCES: Final = (*range(1, 13), *(12 << doubled for doubled in range(1, 9)))
"""Where it looks for the next folders, all at once: so many times as far ahead as the last two are apart."""
FOLDERS_COUNTED: Final = 25
"""Folders whose keys it has counted by one call."""
FOLDER_S: Final = 0.4
"""After this time it looks for nothing more, unless the first read took longer. It also counts no longer."""

MIRROR_REPORT_S: Final = 30.0
"""`make-mirror` shows the count of mirrored keys this often, as etcdctl."""


@dataclass(frozen=True, slots=True)
class Load:
    """What `check` writes: as many puts at once as there are clients, until the time or the keys are up."""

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
"""The loads of `check perf`, which are etcdctl's."""

DATASCALE_LOADS: Final = {
    "s": Load(clients=50, keys=10_000),
    "m": Load(clients=200, keys=100_000),
    "l": Load(clients=500, keys=1_000_000),
    "xl": Load(clients=1000, keys=3_000_000),
}
"""The loads of `check datascale`, which are etcdctl's."""

PERF_SHARE_MIN: Final = 0.9
"""`check perf` fails below this share of the writes that the load has each second."""

PERF_SLOWEST_MAX_S: Final = 0.5
"""`check perf` fails if one write takes longer."""

PERF_DEVIATION_MAX_S: Final = 0.1
"""`check perf` fails if the standard deviation of the times is larger."""

CHECK_CLEANING_S: Final = 30.0
"""The time for each step after a check: deleting a part of its keys, compacting, defragmenting a server."""

CHECK_DELETED_KEYS: Final = 2000
"""A check deletes so many of its keys at once."""

CHECK_PROGRESS_S: Final = 1.0
"""A check shows its progress on a terminal this often."""

METRICS_TIMEOUT_S: Final = 5.0
"""The time in which a server has to send its metrics."""

METRICS_BYTES_MAX: Final = 16 << 20
"""The metrics of one server."""

COMMAND_BYTES_OVERHEAD: Final = 32
"""The size of a command in a message without its request: tags, numbers and lengths (at most 29 bytes)."""

READS_WORTH_A_MESSAGE: Final = 12
"""Fewer reads wait for those of other tasks, until the end of Trio's turn."""

DEADLINE_GRAIN_S: Final = 0.005
"""Deadlines within this time are handled together, so that one timer serves all operations."""

REMAINING_MS_MAX: Final = 1 << 40
"""The longest time that is sent, 35 years, because the number has to fit the field of the message."""

LAST_WORD_S: Final = 0.03
"""If an answer UNAVAILABLE comes this near to the deadline, it is the result. Servers send it 20 ms before
the deadline. A command that is sent again then would hardly be answered, and so be unknown instead of not
done."""

PAGE_BYTES: Final = 1 << 20
"""The size that the pages of a large range are to have."""

PAGE_KEYS_FIRST: Final = 100
"""The keys of the first page, when nothing is known of their sizes. With the largest values it is more than a
server reads at once; then the page is made smaller."""

PAGE_KEYS_MAX: Final = 10_000
"""The keys of any page."""

PAGE_GROWTH_MAX: Final = 10
"""How many times the keys of the last page the next one may have. A page that is too much for the server to
read at once gets smaller by as much."""

PAGE_REACH_GROWTH_MAX: Final = 16
"""How much further than the last request the next one may reach, where there are few keys."""

VALUE_BYTES_MAX: Final = 64 << 20
"""The largest value that `put` reads from standard input. Servers have lower limits of their own."""

PASSWORD_BYTES_MAX: Final = 4096
"""The longest line with a password on standard input."""

TXN_NESTING_MAX: Final = 40
"""Transactions within one another. protobuf decodes messages up to 100 deep, which excludes a request with 50
nested transactions, and the reply to one with 49."""

TXN_LINE_BYTES_MAX: Final = 64 << 20
"""The longest line of a transaction."""

LOCK_TTL_S: Final = 10
"""The time after which the lock of a crashed holder ends; etcdctl's default."""

ELECTION_TTL_S: Final = 60
"""The time after which the leadership of a crashed leader ends; etcdctl's default."""

WATCH_LINE_BYTES_MAX: Final = 1 << 20
"""The longest line of an interactive watch."""

ETCDCTL_VERSION: Final = "3.5"
"""The etcdctl that clientctl is under that name."""

CATCH_UP_ASK_S: Final = 1.0
"""The timeout of one request of `endpoint caught-up`."""

CATCH_UP_RETRY_S: Final = 0.1
"""The pause of `endpoint caught-up` before it asks all servers again."""

ROUND_PAUSE_S: Final = 0.1
"""The pause after no endpoint could be asked for a member list, an alarm or a change of members."""

STALE_AFTER_S: Final = 10.0
"""A cache that no server has confirmed for this long is stale. It asks three times within that."""

CACHE_RETRY_S: Final = 0.1
"""The pause of a cache after a failure, and before it asks again whether its watch has caught up."""

SCHEDULE_CHECK_S: Final = 60.0
"""A waiting scheduler rereads the clock and the last run at least this often: either may have been reset."""
