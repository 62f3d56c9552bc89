"""The server side of a session stream: accepts batches of numbered commands, and reads, as capacity allows.

While a client has too much pending, its stream is not read, so HTTP/2 flow control applies backpressure to
that client alone.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from raftd.serving.admission.admission import account_of, ticket_of
from raftd.serving.admission.batches import StreamMeter
from raftd.serving.frontend.session_replies import Replies
from raftd.shared.errors import Status
from raftd.shared.limits import COMMANDS_AT_ONCE
from raftd.shared.pb.session_pb2 import Request
from raftd.shared.session.codec import batches_of, reads_of
from raftd.shared.session.messages import Batch, Outcome, Read, ReadResult, Result
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.stream import ServedStream, StreamEnded

_BATCH_COST: Final = 64
"""A batch takes at least as long as this many commands."""


class SessionFrontend(ABC):
    """Receives a session stream's requests. A subclass executes the commands and reads, and adds their
    results to `_replies`.

    Requests are started as they arrive, without waking the stream's task, which would make a single get
    through a proxy take 10 % longer. The task continues with those that had to wait.
    """

    def __init__(self, stream: ServedStream) -> None:
        self._stream = stream
        ticket = ticket_of(stream)
        meter = None if ticket is None else StreamMeter(ticket, self._on_admitted)
        self._replies = Replies(
            stream=stream, holder=account_of(stream), meter=meter, on_sent=self._on_reply_sent
        )
        self._requests: deque[Request] = deque()
        self._reads_left: Sequence[Read] = ()
        self._batches_left: deque[Batch] = deque()
        """The reads and the batches of the current request that have not been started."""
        self._is_awaiting_admission = False
        self._slow_step: Callable[[], Awaitable[None]] | None = None
        """Set by a subclass that has to wait before it can start something. Later requests wait too."""
        self._changed = Waiters()

    async def _receive(self) -> None:
        """Handle requests until the client half-closes."""
        with suppress(StreamEnded):
            while True:
                await self._stream.pass_all(self._on_requests)
                while self._is_behind():
                    if self._slow_step is not None:
                        await self._slow_step()
                        self._slow_step = None
                    elif self._is_blocked():
                        await self._changed.park()
                    else:
                        await trio.lowlevel.checkpoint()
                    self._start_some()

    def _on_requests(self, requests: Sequence[Request]) -> Sequence[Request] | None:
        """Start what can be started at once. Return None to keep receiving in this callback. Return an empty
        sequence to wake `_receive`, which starts the remaining requests before it reads the stream again."""
        self._requests.extend(requests)
        self._start_some()
        return () if self._is_behind() else None

    def _is_behind(self) -> bool:
        """True if something that has arrived has not been started."""
        has_parts = bool(self._requests or self._reads_left or self._batches_left)
        return has_parts or self._is_awaiting_admission or self._slow_step is not None

    def _is_blocked(self) -> bool:
        return self._is_awaiting_admission or self._slow_step is not None or self._is_full()

    def _start_some(self) -> None:
        """Start a limited number of the next requests, so that other work is not stalled.

        A request is taken apart into its reads and its batches, which start strictly in order: while one part
        waits for admission or for a slow step, all later parts wait too. This keeps a session's commands in
        the order in which they were sent. It also bounds the memory, because the stream is not read
        meanwhile.
        """
        cost = 0
        while cost < COMMANDS_AT_ONCE and self._is_behind() and not self._is_blocked():
            if self._reads_left:
                capacity = self._read_capacity()
                reads, self._reads_left = self._reads_left[:capacity], self._reads_left[capacity:]
                cost += max(len(reads), _BATCH_COST)
                self._admit(None, reads)
            elif self._batches_left:
                batch = self._batches_left.popleft()
                cost += max(len(batch.kinds), _BATCH_COST)
                self._admit(batch, ())
            else:
                request = self._requests.popleft()
                cost += 1
                self._reads_left = reads_of(request)
                for batch in self._batches(request):
                    self._batches_left.extend(_in_parts(batch))

    def _admit(self, batch: Batch | None, reads: Sequence[Read]) -> None:
        # Skip the admission if the stream has none, or if the batch is empty.
        if self._replies.meter is None or not (batch is None or batch.kinds):
            self._on_admitted(batch, reads, None)
        else:
            self._is_awaiting_admission = True
            self._replies.meter.admit(batch, reads)

    def _on_admitted(self, batch: Batch | None, reads: Sequence[Read], refusal: Status | None) -> None:
        """Start a batch of commands, or else of reads, or answer it with the admission's refusal."""
        self._is_awaiting_admission = False
        self._changed.unpark_all()
        try:
            if refusal is not None:
                self._refuse_all(batch, reads, refusal.code, refusal.text)
            elif batch is None:
                self._start_reads(reads)
            else:
                self._start_commands(batch)
        except Exception as error:  # end only this stream: the admission, our caller, serves all clients
            self._stream.fail(error)

    def _refuse_all(self, batch: Batch | None, reads: Sequence[Read], code: int, text: str) -> None:
        if batch is None:
            self._replies.add_read_results([ReadResult(read.id, code, text) for read in reads])
        else:
            self._replies.add_results(
                [
                    Result(batch.session, sequence, code, text, outcome=Outcome.NOT_DONE)
                    for sequence in batch.sequences
                ]
            )
        self._replies.send_soon()

    # Implemented by nodes and proxies.

    def _batches(self, request: Request) -> list[Batch]:
        """Return the batches of the message that is handled next."""
        return batches_of(request)

    def _is_full(self) -> bool:
        """True if no more requests are accepted until the client has consumed some replies."""
        return self._read_capacity() <= 0 or self._replies.backlog.free_bytes < 0

    def _on_reply_sent(self) -> None:
        """Wake the receiver, because a reply was sent."""
        self._changed.unpark_all()

    @abstractmethod
    def _read_capacity(self) -> int:
        """Return how many more reads may be pending."""

    @abstractmethod
    def _start_reads(self, reads: Sequence[Read]) -> None: ...

    @abstractmethod
    def _start_commands(self, batch: Batch) -> None: ...


def _in_parts(batch: Batch) -> list[Batch]:
    count = len(batch.kinds)
    if count <= COMMANDS_AT_ONCE:
        return [batch]
    return [batch.between(start, start + COMMANDS_AT_ONCE) for start in range(0, count, COMMANDS_AT_ONCE)]
