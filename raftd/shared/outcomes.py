"""What is known about a write that has ended: it is done, not done, or unknown.

A session's `Result` and a failed call's `Status` both use this enum. The enum has its own module because the
fast start of `clientctl` needs it, and must import as little as possible.
"""

from enum import IntEnum


class Outcome(IntEnum):
    """What is known about whether a command was executed. The numbers appear on the wire and on disk."""

    DEFINITE = 0
    """The result is final: the code OK means done, and any other code means that nothing changed."""
    NOT_DONE = 1
    """The command was not executed and will not be: it never entered the log."""
    UNKNOWN = 2
    """The command may have been executed, in this attempt or an earlier one, but its result is not known."""
    SESSION_EXPIRED = 3
    """The session is unknown or has expired. This attempt had no effect; the outcome of earlier attempts is
    unknown."""
