"""The server side of a session stream: batches results and sends them to one client."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import trio

from raftd.serving.admission.batches import StreamMeter
from raftd.serving.admission.unsent import Backlog, Holder
from raftd.shared import budgets
from raftd.shared.errors import Status
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX
from raftd.shared.pb.session_pb2 import NotLeader, Reply
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.messages import ReadResult, Result, Written
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.stream import MessageStream, StreamEnded

RESULT_OVERHEAD_BYTES: Final = 64
"""The memory overhead of a result, beyond its body and text."""


_Contents = tuple[list[Result], list[ReadResult], NotLeader | None, list[Written]]
"""The contents of one message, in the order of the arguments of `encode_reply`."""
BACKLOG_BYTES_MAX: Final = budgets.CACHE_BYTES // 4
"""The replies that may wait for one session stream. Like every queue, it shrinks with the server's memory."""


class Replies:
    """The unsent results of one stream. They are batched into messages, and are charged to `holder` until
    they are sent. Each result is reported to `meter`.

    The owner runs `run` as a task, and calls `send_now` or `send_soon` after adding results. `on_sent` is
    called after each message is sent.
    """

    def __init__(
        self,
        stream: MessageStream,
        holder: Holder | None,
        meter: StreamMeter | None,
        on_sent: Callable[[], None],
    ) -> None:
        self.backlog = Backlog(holder, BACKLOG_BYTES_MAX)
        self.meter = meter
        self.complete: Callable[[Reply], None] | None = None
        """Adds further fields to each message, just before it is sent."""
        self._stream = stream
        self._on_sent = on_sent
        self._results: list[Result] = []
        self._written: list[Written] = []
        self._read_results: list[ReadResult] = []
        self._not_leader: NotLeader | None = None
        self._open_bytes = 0
        """The size of the message that is being built."""
        self._completed_messages: deque[tuple[_Contents, int]] = deque()
        """Completed messages and their sizes."""
        self.is_due = False
        """True if a send by `run` is already scheduled."""
        self._sender = Waiters()

    def add_results(self, results: Sequence[Result]) -> None:
        if self.meter is not None:
            self.meter.on_results(results)
        self._results += results
        sizes = [RESULT_OVERHEAD_BYTES + len(body) + len(text) for _, _, _, text, body, _ in results]
        self._on_added(sum(sizes))

    def add_written(self, written: Written) -> None:
        if self.meter is not None:
            self.meter.on_written(written)
        self._written.append(written)
        self._on_added(RESULT_OVERHEAD_BYTES + written.size_bytes)

    def add_read_results(self, results: Sequence[ReadResult]) -> None:
        if self.meter is not None:
            self.meter.on_read_results(results)
        sizes = [RESULT_OVERHEAD_BYTES + len(body) + len(text) for _, _, text, body in results]
        if sum(sizes) <= SERVER_LIMITS.message_bytes_max:
            self._read_results += results
            self._on_added(sum(sizes))
            return
        for result, size_bytes in zip(results, sizes, strict=True):
            self._read_results.append(result)
            self._on_added(size_bytes)

    def set_not_leader(self, not_leader: NotLeader) -> None:
        """Notify the client that this node is not the leader, and that it should resend its commands."""
        if self.meter is not None:
            self.meter.drop_commands()
        self._not_leader = not_leader
        self._on_added(RESULT_OVERHEAD_BYTES)

    def send_now(self) -> None:
        """Send the buffered results now. If earlier messages are queued or the stream is busy, leave it to
        `run`."""
        if self._completed_messages or not self._open_bytes or not self._stream.is_writable():
            self.send_soon()
            return
        self._close_message()
        contents, size_bytes = self._completed_messages.popleft()
        try:  # noqa: SIM105  # `suppress` would leave compiled code three times
            self._stream.offer(self._encode(contents))
        except StreamEnded, Status:
            pass  # the receiving task gets the same error
        self._release(size_bytes)

    def send_soon(self) -> None:
        """Schedule `run` to send whatever is buffered when it next runs."""
        self.is_due = True
        self._sender.unpark()

    async def run(self) -> None:
        """Send what `send_now` could not, until cancelled."""
        while True:
            if self.is_due:
                await trio.lowlevel.checkpoint()
            else:
                await self._sender.park()
            self.is_due = False
            while self._completed_messages or self._open_bytes:
                if not self._completed_messages:
                    self._close_message()
                # The message stays queued while it is sent, or `send_now` could overtake it.
                contents, size_bytes = self._completed_messages[0]
                reply = self._encode(contents)
                if size_bytes > LARGE_MESSAGE_BYTES_MAX:
                    await trio.lowlevel.checkpoint()  # packing and sending each copy the reply twice
                await self._stream.send(reply)
                self._completed_messages.popleft()
                del contents, reply  # free a large reply before waiting for a slow client
                await self._stream.idle()
                self._release(size_bytes)

    def drop(self) -> None:
        """Release the unsent results and the batches in flight after the stream has ended."""
        self.backlog.close()
        if self.meter is not None:
            self.meter.close()
            self.meter = None

    def _encode(self, contents: _Contents) -> Reply:
        reply = encode_reply(*contents)
        if self.complete is not None:
            self.complete(reply)
        return reply

    def _on_added(self, size_bytes: int) -> None:
        self._open_bytes += size_bytes
        self.backlog.add(size_bytes)
        if (
            self._open_bytes > SERVER_LIMITS.message_bytes_max
            or len(self._results) + len(self._read_results) >= SERVER_LIMITS.message_operations_max
        ):
            self._close_message()

    def _close_message(self) -> None:
        contents = self._results, self._read_results, self._not_leader, self._written
        self._completed_messages.append((contents, self._open_bytes))
        self._results, self._read_results, self._not_leader, self._written = [], [], None, []
        self._open_bytes = 0

    def _release(self, size_bytes: int) -> None:
        self.backlog.add(-size_bytes)
        self._on_sent()
