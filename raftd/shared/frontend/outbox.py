"""The responses that wait for the client of one watch stream."""

from collections import deque
from collections.abc import Callable

from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import WATCH_SEND_BYTES


class Backlog:
    """Counts the bytes of several outboxes together."""

    def __init__(self) -> None:
        self.size_bytes = 0


class Outbox:
    """`ring` is called when the first message has to wait. `send_at_once` is offered one before which nothing
    waits, and returns False if it cannot send it."""

    def __init__(
        self,
        ring: Callable[[], None],
        send_at_once: Callable[[Serialized], bool] = lambda message: False,
        backlog: Backlog | None = None,
    ) -> None:
        self._messages: deque[Serialized] = deque()
        self._ring = ring
        self._send_at_once = send_at_once
        self._backlog = backlog or Backlog()
        self.size_bytes = 0
        self.shown_revision = 0
        """The revision of the last header; no later message of this stream has an older one (hazard 40)."""

    def __len__(self) -> int:
        return len(self._messages)

    def show(self, revision: int) -> int:
        """Return the revision for the header of the next message: at least this one."""
        self.shown_revision = max(self.shown_revision, revision)
        return self.shown_revision

    def put(self, *messages: Serialized) -> None:
        was_empty = not self._messages
        if was_empty and len(messages) == 1 and self._send_at_once(messages[0]):
            return
        self._messages.extend(messages)
        self._count(sum(map(len, messages)))
        if was_empty:
            self._ring()

    def next_together(self) -> list[Serialized]:
        """Return the first messages, as many as are sent together. They stay until they are taken."""
        together: list[Serialized] = []
        size_bytes = 0
        for message in self._messages:
            size_bytes += len(message)
            if together and size_bytes > WATCH_SEND_BYTES:
                break
            together.append(message)
        return together

    def take(self) -> Serialized:
        message = self._messages.popleft()
        self._count(-len(message))
        return message

    def clear(self) -> None:
        self._messages.clear()
        self._count(-self.size_bytes)

    def _count(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._backlog.size_bytes += size_bytes
