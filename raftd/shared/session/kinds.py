"""The kinds of command that a session carries."""

from enum import IntEnum


class Kind(IntEnum):
    """The kind of a command. The numbers appear on the wire and on disk; 7 is retired."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    REGISTER = 5
    """Request: empty. `sequence` is the sender's own correlation number. Result body: Registered."""
    CLOSE = 6
    """Request: empty. Ends the session."""
    LEASE_GRANT = 8
    """The request's ID is always set in the log: if a client sends 0, the receiving node chooses one."""
    LEASE_REVOKE = 9
    LEASE_EXPIRE = 10
    """Proposed only by the leader. Request: LeaseExpiry."""
    COMPACT_STEP = 11
    """Proposed only by the leader. Request: empty. Continues a compaction."""
    AUTH = 12
    """Changes users, roles and permissions (`raftd.kv.auth.commands`)."""
    RENEW_TOKENS = 13
    """Proposed only by members. Extends the lifetime of tokens that are in use
    (`raftd.kv.auth.token_renewals`)."""
    LEASE_CHECKPOINT = 14
    """Proposed only by the leader. Records the cluster time, and that the leases in the request, which have
    long TTLs, were renewed (`raftd.kv.requests.lessor`)."""
    ENABLE_PRUNING = 15
    """Proposed only by the leader. Request: empty. From here on, compactions remove the unused links of long
    keys (`raftd.kv.mvcc.pruning`)."""
