"""Every bound of the state machine, in one place.

The bounds are part of the replicated state's definition: all nodes of a cluster must use the same values,
because a command's result depends on them. So none of them is a setting.
"""

from dataclasses import dataclass, replace
from typing import Final

from raftd.shared.limits import RAISED_REQUEST_BYTES_MAX, REPLY_BYTES_MAX, REQUEST_BYTES_MAX

MAX_COMMANDS_PER_ENTRY: Final = 1 << 16
"""A session's id holds its REGISTER command's position in the entry in 16 bits."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The production values are the defaults; tests make them small."""

    max_request_bytes: int = RAISED_REQUEST_BYTES_MAX
    """For requests that stand in the log."""
    max_txn_operations: int = 10_000
    """Per list of a transaction; nested transactions share what is left."""
    max_reply_bytes: int = REPLY_BYTES_MAX
    max_read_bytes: int = 32 * 1024 * 1024
    """Bytes of keys and values that a transaction may read when it is applied
    (`raftd.kv.evaluate.read_budget`), and a delete for its reply."""
    read_row_bytes: int = 128
    """Bytes that count for a row that a delete looks at for its reply."""
    applied_row_bytes: int = 2048
    """The same for any other look of a transaction: everybody waits for it, a tenth of a second at most."""

    min_lease_ttl_s: int = 2
    """A shorter TTL is raised to this: etcd's minimum at its default election timeout. It does not depend on
    our election timeout, because nodes may have different ones, and the answer to a grant must not differ."""
    max_lease_ttl_s: int = 9_000_000_000
    """etcd's maximum; a longer TTL is refused."""
    max_leases: int = 1_000_000
    """More leases are refused as "too many requests"; etcd has no such bound."""

    keys_deleted_at_once: int = 10_000
    """More are deleted in steps (`raftd.kv.mvcc.lazy_delete`): these take 40 ms."""
    deletion_step_rows: int = 512

    compaction_step_rows: int = 512
    """Old versions that one COMPACT or COMPACT_STEP command looks at: about 5 ms of the writer thread."""
    compaction_step_bytes: int = 4 * 1024 * 1024
    """The step ends with the version that brings the sum of those it looked at, or of those it removed, to so
    many bytes: LMDB frees the pages of large values in one transaction with everything else (hazard 73)."""

    max_policy_bytes: int = 4 * 1024 * 1024
    """Users, roles and permissions are one row, which each change rewrites."""
    max_old_policy_bytes: int = 1024 * 1024
    """The limit for a policy of version 1 (`raftd.kv.auth.policy`)."""

    max_sessions: int = 10_000
    """One more session removes the one that has been idle for longest."""
    session_idle_ms: int = 600_000
    """A session ends after so much cluster time without a command."""
    session_touch_ms: int = 1_000
    """A session's last use is recorded no more precisely than this, which saves a write of the index."""
    max_expired_per_entry: int = 64
    """Sessions that one entry ends by expiry, so that no entry takes long to apply; the next ones go on."""
    session_window_commands: int = 4096
    """A command this far or further beyond the session's first outstanding one is refused."""
    max_kept_result_bytes: int = 256 * 1024
    """A larger reply is not kept for a repeated command, whose answer then is "applied at revision R, reply
    gone"."""
    max_kept_session_bytes: int = 8 * 1024 * 1024
    """A session that keeps so many bytes of replies keeps no further ones."""


LIMITS: Final = Limits()

ADMITTED: Final = replace(LIMITS, max_request_bytes=REQUEST_BYTES_MAX, max_txn_operations=128)
"""What a node lets into the log, unless --max-request-bytes and --max-txn-ops say otherwise: etcd's
defaults. They can allow no more than `LIMITS`, which decide when a command is applied."""
