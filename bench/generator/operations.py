"""What a load generator needs from a connection, whichever protocol it speaks."""

from collections.abc import Callable, Sequence
from typing import Protocol

from raftd.shared.reasons import Reason


class OperationFailed(Exception):
    """An operation failed. Reports group failures by `text`. `not_done` is True if the operation certainly
    had no effect."""

    def __init__(self, text: str, *, not_done: bool = False, reason: Reason | None = None) -> None:
        super().__init__(text)
        self.text = text
        self.not_done = not_done
        self.reason = reason


Callback = Callable[[bytes | Exception], None]
"""Receives an operation's serialized reply, or its error."""


class Writer(Protocol):
    """A connection that only writes."""

    async def put(self, key: bytes, value: bytes) -> int:
        """Put a key and return the revision. Raises OperationFailed."""


class Connection(Writer, Protocol):
    """One connection to a server, used by any number of clients at once."""

    can_begin: bool
    """True if `begin_puts` and `begin_gets` can start operations. These end with a callback, which costs the
    generator less CPU than a task."""

    async def get(self, key: bytes) -> bool:
        """Read a key, and return whether it exists. Raises OperationFailed."""

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        """Start a callback-based put of `value` for each key. Callbacks may start more operations. Return how
        many were started, in order; the rest must be awaited with `put`."""

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        """Like `begin_puts`, for reads."""
