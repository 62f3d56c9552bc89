"""The server side of a session stream: batches results and sends them to one client."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from raftd.shared.admission.batches import StreamMeter
from raftd.shared.budgets import scaled
from raftd.shared.errors import Status
from raftd.shared.limits import KIB, MIB
from raftd.shared.pb.session_pb2 import NotLeader, Reply
from raftd.shared.session.messages import ReadResult, Result, Written, encode_reply
from raftd.shared.transport.stream import MessageStream, StreamEnded

REPLY_BYTES_MAX: Final = 256 * KIB
REPLY_RESULTS_MAX: Final = 512
"""A message is full at this many bytes or results, and a new one is started."""
RESULT_OVERHEAD_BYTES: Final = 64
"""The memory overhead of a result, beyond its body and text."""


@dataclass(slots=True)
class MemoryBudget:
    """The memory for unsent replies, shared by all session streams of a server. Each stream's share shrinks
    as the budget fills, but never below `each_bytes_min`, so a client that reads its replies is served
    however many others do not."""

    each_bytes_min: int = 512 * KIB
    """Enough for simultaneous replies to hundreds of callers on one stream."""
    each_bytes_max: int = scaled(16 * MIB)
    all_bytes_max: int = scaled(256 * MIB)
    used_bytes: int = 0

    @property
    def share_bytes(self) -> int:
        """The bytes that one stream may hold now. It may exceed this by one reply."""
        return max(self.each_bytes_min, min(self.each_bytes_max, self.all_bytes_max - self.used_bytes))


class Replies:
    """The unsent results of one stream. They are batched into messages, and count against the shared memory
    budget until they are sent.

    The owner runs `run` as a task, and calls `send_now` or `send_soon` after adding results. `sent` is called
    after each message is sent.
    """

    def __init__(self, stream: MessageStream, budget: MemoryBudget, sent: Callable[[], None]) -> None:
        self._stream = stream
        self._budget = budget
        self._sent = sent
        self.meter: StreamMeter | None = None
        """Is told of each result."""
        self._results: list[Result] = []
        self._written: list[Written] = []
        self._read_results: list[ReadResult] = []
        self._not_leader: NotLeader | None = None
        self._open_bytes = 0
        """The size of the message that is being built."""
        self._full: deque[tuple[Reply, int]] = deque()
        """Completed messages and their sizes."""
        self._due = trio.Event()
        self.size_bytes = 0

    @property
    def free_bytes(self) -> int:
        """What remains of this stream's share of the memory budget; negative if it is over its share."""
        return self._budget.share_bytes - self.size_bytes

    @property
    def is_due(self) -> bool:
        """True if a send by `run` is already scheduled."""
        return self._due.is_set()

    def add_results(self, results: Sequence[Result], header_bytes: int = 0) -> None:
        """Add results of commands; `header_bytes` of each body are shared by all of them."""
        if self.meter is not None:
            self.meter.answered(results)
        self._results += results
        overhead_bytes = RESULT_OVERHEAD_BYTES - header_bytes
        self._added(sum([overhead_bytes + len(body) + len(text) for _, _, _, text, body, _ in results]))

    def add_written(self, written: Written) -> None:
        if self.meter is not None:
            self.meter.written(written)
        self._written.append(written)
        self._added(RESULT_OVERHEAD_BYTES + written.size_bytes)

    def add_read_results(self, results: Sequence[ReadResult]) -> None:
        if self.meter is not None:
            self.meter.read(results)
        sizes = [RESULT_OVERHEAD_BYTES + len(body) + len(text) for _, _, text, body in results]
        if sum(sizes) <= REPLY_BYTES_MAX:
            self._read_results += results
            self._added(sum(sizes))
            return
        for result, size_bytes in zip(results, sizes, strict=True):
            self._read_results.append(result)
            self._added(size_bytes)

    def set_not_leader(self, not_leader: NotLeader) -> None:
        """Notify the client that this node is not the leader, and will not execute its pending commands."""
        if self.meter is not None:
            self.meter.drop_commands()
        self._not_leader = not_leader
        self._added(RESULT_OVERHEAD_BYTES)

    def send_now(self) -> None:
        """Send the buffered results now. If earlier messages are queued or the stream is busy, leave it to
        `run`."""
        if self._full or not self._open_bytes or not self._stream.takes_now():
            self._due.set()
            return
        self._close_message()
        reply, size_bytes = self._full.popleft()
        with suppress(StreamEnded, Status):  # the receiving task gets the same error
            self._stream.offer(reply)
        self._on_sent(size_bytes)

    def send_soon(self) -> None:
        """Schedule `run` to send whatever is buffered when it next runs."""
        self._due.set()

    async def run(self) -> None:
        """Send what `send_now` could not, until cancelled."""
        while True:
            await self._due.wait()
            self._due = trio.Event()
            while self._full or self._open_bytes:
                if not self._full:
                    self._close_message()
                reply, size_bytes = self._full.popleft()
                await self._stream.send(reply)
                del reply  # it may be large, and the client slow
                await self._stream.idle()
                self._on_sent(size_bytes)

    def drop(self) -> None:
        """Release this stream's share of the budget after the stream has ended."""
        self._count(-self.size_bytes)
        if self.meter is not None:
            self.meter.close()
            self.meter = None

    def _added(self, size_bytes: int) -> None:
        self._open_bytes += size_bytes
        self._count(size_bytes)
        if (
            self._open_bytes > REPLY_BYTES_MAX
            or len(self._results) + len(self._read_results) >= REPLY_RESULTS_MAX
        ):
            self._close_message()

    def _close_message(self) -> None:
        reply = encode_reply(self._results, self._read_results, self._not_leader, self._written)
        self._full.append((reply, self._open_bytes))
        self._results, self._read_results, self._not_leader, self._written = [], [], None, []
        self._open_bytes = 0

    def _on_sent(self, size_bytes: int) -> None:
        self._count(-size_bytes)
        self._sent()

    def _count(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._budget.used_bytes += size_bytes
