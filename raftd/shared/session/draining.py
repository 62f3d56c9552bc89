"""What a pipeline still expects from a stream that it has left.

A pipeline may leave a server on a mere suspicion. The unanswered commands are resent to the next server, and
meanwhile the old stream *drains*: it stays open until those commands have results. A large reply is not
stored for retries, so only the attempt that has executed the command can deliver it.
"""

from collections import deque
from collections.abc import Callable

from raftd.shared.pb.session_pb2 import Reply


class Drain:
    """`on_drained` is called once the stream owes nothing more."""

    def __init__(self, on_drained: Callable[[], None]) -> None:
        self.owed: set[tuple[int, int]] = set()
        """The session and number of each pending command that the stream may still answer."""
        self.unread: deque[Reply] = deque()
        """Replies that have been taken from the stream, but not processed."""
        self._on_drained = on_drained

    def settle(self, session: int, number: int) -> None:
        """Stop expecting a command's result."""
        self.owed.discard((session, number))
        if not self.owed:
            self._on_drained()
