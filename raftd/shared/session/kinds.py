"""The enums for a command's kind and its outcome."""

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


class Outcome(IntEnum):
    """What is known about whether a command was executed."""

    DEFINITE = 0
    """The result is final: the code OK means done, and any other code means that nothing changed."""
    NOT_DONE = 1
    """The command was not executed and will not be: it never entered the log."""
    UNKNOWN = 2
    """The outcome is unknown: this attempt was not executed, or its reply is lost. The text says which."""
    SESSION_EXPIRED = 3
    """The session is unknown or has expired. This attempt had no effect; the outcome of earlier attempts is
    unknown."""
