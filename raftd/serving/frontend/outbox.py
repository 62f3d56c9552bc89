"""The send queue of one watch stream."""

from collections import deque
from collections.abc import Callable

from raftd.serving.admission.unsent import Backlog
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import WATCH_SEND_BYTES


class Outbox:
    """A queue of responses. If the queue is empty, a message is first offered to `send_at_once`, which
    returns False if it cannot send directly. `notify` is called when the queue becomes non-empty."""

    def __init__(
        self,
        notify: Callable[[], None],
        send_at_once: Callable[[Serialized], bool],
        backlog: Backlog,
    ) -> None:
        self._messages: deque[Serialized] = deque()
        self._notify = notify
        self._send_at_once = send_at_once
        self.backlog = backlog
        self.shown_revision = 0
        """The revision in the last header. Header revisions on a stream never decrease."""

    def __len__(self) -> int:
        return len(self._messages)

    def show(self, revision: int) -> int:
        """Return the revision for the next message's header: `revision`, or the previous one if that is
        higher."""
        self.shown_revision = max(self.shown_revision, revision)
        return self.shown_revision

    def put(self, *messages: Serialized) -> None:
        """Send a lone message at once if nothing is queued. Otherwise queue the messages for the stream's
        writer task."""
        was_empty = not self._messages
        if was_empty and len(messages) == 1 and self._send_at_once(messages[0]):
            return
        self._messages.extend(messages)
        self.backlog.add(sum(map(len, messages)))
        if was_empty:
            self._notify()

    def next_batch(self) -> list[Serialized]:
        """Return the next batch of messages to send. They stay queued until `take` removes them."""
        batch: list[Serialized] = []
        size_bytes = 0
        for message in self._messages:
            size_bytes += len(message)
            if batch and size_bytes > WATCH_SEND_BYTES:
                break
            batch.append(message)
        return batch

    def take(self) -> Serialized:
        message = self._messages.popleft()
        self.backlog.add(-len(message))
        return message
