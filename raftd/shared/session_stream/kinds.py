"""The numbers that say what a command is, and what has become of it."""

from enum import IntEnum


class Kind(IntEnum):
    """The kind of a command. The numbers stand on the wire and on disk; 7 is not used any more."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    REGISTER = 5
    """Request: empty. `sequence` is the sender's own correlation number. Result body: Registered."""
    CLOSE = 6
    """Request: empty. Ends the session."""
    LEASE_GRANT = 8
    """In the log the request's ID is set: the node that receives a client's 0 chooses one."""
    LEASE_REVOKE = 9
    LEASE_EXPIRE = 10
    """Only the leader writes it. Request: LeaseExpiry."""
    COMPACT_STEP = 11
    """Only the leader writes it. Request: empty. Continues a compaction."""
    AUTH = 12
    """Changes users, roles and permissions (`raftd.kv.auth.commands`)."""
    RENEW_TOKENS = 13
    """Only members write it. Extends the life of tokens that are in use (`raftd.kv.auth.token_renewals`)."""


class Outcome(IntEnum):
    """The fate of a command, as far as it is known."""

    DECIDED = 0
    """The code says it: OK is done, any other code means that nothing was changed."""
    NOT_DONE = 1
    """The command was not executed and will not be: it never entered the log."""
    UNKNOWN = 2
    """This sending was not executed, or its reply is gone; the text says which."""
    SESSION_EXPIRED = 3
    """The session is not known (any more). This sending did nothing; the outcome of an earlier one is
    unknown."""
