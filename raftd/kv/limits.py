"""The limits that affect the results of commands.

`LIMITS` is part of the replicated state's definition: all nodes of a cluster must apply entries with the same
values, so it is not configurable. Each node decides for itself what it admits to the log (`ADMITTED`).
"""

from dataclasses import dataclass, replace
from typing import Final

from raftd.shared.limits import RAISED_REQUEST_BYTES_MAX, REPLY_BYTES_MAX, REQUEST_BYTES_MAX

MAX_COMMANDS_PER_ENTRY: Final = 1 << 16
"""A session's id holds the position of its REGISTER command within the entry, in 16 bits."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The production values are the defaults; tests make them small."""

    max_request_bytes: int = RAISED_REQUEST_BYTES_MAX
    """Applies to requests that enter the log."""
    max_txn_operations: int = 10_000
    """Applies to each list of a transaction; nested transactions share the remainder."""
    max_reply_bytes: int = REPLY_BYTES_MAX
    max_read_bytes: int = 32 * 1024 * 1024
    """Bytes of keys and values that a transaction, or a delete with `prev_kv`, may read when it is applied
    (`raftd.kv.evaluate.read_budget`)."""
    read_row_bytes: int = 128
    """The charge against `max_read_bytes` for each row that a delete reads for its reply."""
    applied_row_bytes: int = 2048
    """The charge for any other row that a transaction reads. It keeps the entry from holding up later entries
    for more than about 0.1 s."""

    min_lease_ttl_s: int = 2
    """Shorter TTLs are raised to this, etcd's minimum at its default election timeout. It cannot depend on
    our election timeout: nodes may have different ones, and must agree on the result of a grant."""
    max_lease_ttl_s: int = 9_000_000_000
    """etcd's maximum; a longer TTL is refused."""
    max_leases: int = 1_000_000
    """Further grants are refused with "too many requests". etcd has no such limit."""

    eager_delete_keys_max: int = 10_000
    """Deleting this many keys takes 40 ms. Larger deletes are lazy (`raftd.kv.mvcc.lazy_delete`)."""
    deletion_step_rows: int = 512

    compaction_step_rows: int = 512
    """Old versions that one COMPACT or COMPACT_STEP command examines: a few milliseconds."""
    compaction_step_bytes: int = 4 * 1024 * 1024
    """A step also ends once it has examined or removed this many bytes, because LMDB frees the pages of large
    values within one transaction."""
    compaction_step_links: int = 192
    """A step also ends once it has this many trie links to examine, a number that fits into an entry's budget
    on the event loop. The path of one key is never split between steps."""

    max_policy_bytes: int = 4 * 1024 * 1024
    """Users, roles and permissions are stored as one row, which each change rewrites."""
    max_old_policy_bytes: int = 1024 * 1024
    """The limit for a policy of version 1 (`raftd.kv.auth.policy`)."""

    max_sessions: int = 10_000
    """Registering one more evicts the session that has been idle longest."""
    session_idle_ms: int = 600_000
    """A session expires after this much cluster time without a command."""
    session_touch_ms: int = 1_000
    """The granularity with which a session's last use is recorded; it saves writes to the expiry index."""
    max_expired_per_entry: int = 64
    """Sessions that one entry may expire, so that no entry is slow to apply. Later entries expire the
    rest."""
    session_window_commands: int = 4096
    """A command whose number is this far beyond the session's first outstanding one is refused."""
    max_kept_result_bytes: int = 256 * 1024
    """A larger reply is not stored. A retry of its command is answered with "applied at revision R, reply
    gone"."""
    max_kept_session_bytes: int = 8 * 1024 * 1024
    """A session that stores this many bytes of replies stores no more."""


LIMITS: Final = Limits()

ADMITTED: Final = replace(LIMITS, max_request_bytes=REQUEST_BYTES_MAX, max_txn_operations=128)
"""What a node admits to the log by default, as etcd does. --max-request-bytes and --max-txn-ops can raise it
up to `LIMITS`, which are enforced at apply time."""
