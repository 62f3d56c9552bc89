"""The server side of a session stream: accepts batches of numbered commands, and reads, as capacity allows.

While a client has too much pending, its stream is not read, so HTTP/2 flow control applies backpressure to
that client alone.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress

import trio

from raftd.shared import limits
from raftd.shared.admission.batches import Flight, StreamMeter
from raftd.shared.frontend.session_replies import MemoryBudget, Replies
from raftd.shared.pb.session_pb2 import Request
from raftd.shared.session.messages import Batch, Read, batches_of, reads_of
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import ServedStream, StreamEnded


class SessionFrontend(ABC):
    """Receives a session stream's requests. A subclass executes the commands and reads, and adds their
    results to `_replies`. It gets at most `commands_max` commands at a time."""

    def __init__(self, stream: ServedStream, memory_budget: MemoryBudget, commands_max: int) -> None:
        self._stream = stream
        self._replies = Replies(stream, memory_budget, self._on_reply_sent)
        if isinstance(stream, Call) and stream.client.registry is not None:
            self._replies.meter = StreamMeter(stream.client.registry, stream)
        self._commands_max = commands_max
        self._capacity_freed = trio.Event()

    async def _receive(self) -> None:
        """Handle requests until the client half-closes."""
        with suppress(StreamEnded):
            while True:
                requests = await self._stream.pass_all(self._take_at_once)
                for request in requests:
                    await self._take(request)
                    if request is not requests[-1]:
                        await trio.lowlevel.checkpoint()

    def _take_at_once(self, requests: Sequence[Request]) -> Sequence[Request] | None:
        """Fast path: handle a message that holds only reads or a single batch, as most do, without waking a
        task. A single get through a proxy takes 10 % longer without it. Return the requests that are left for
        `_take`."""
        request = requests[0]
        if len(requests) > 1 or (request.reads and request.batches) or self._is_full():
            return requests
        if reads := reads_of(request):
            may_start = len(reads) <= self._read_capacity() and self._is_admitted(None, reads)
            return None if may_start and self._start_reads(reads) else requests
        batches = self._batches(request)
        is_small = len(batches) == 1 and len(batches[0].kinds) <= self._commands_max
        may_start = is_small and self._is_admitted(batches[0], ())
        return None if may_start and self._start_commands(batches[0]) else requests

    def _is_admitted(self, batch: Batch | None, reads: Sequence[Read]) -> bool:
        """Admit commands or reads, unless they have to wait for other clients."""
        meter = self._replies.meter
        return (
            meter is None or (batch is not None and not batch.kinds) or meter.try_begin(Flight(batch, reads))
        )

    async def _wait_for_admission(self, batch: Batch | None, reads: Sequence[Read]) -> None:
        if self._replies.meter is not None and (batch is None or batch.kinds):
            await self._replies.meter.begin(Flight(batch, reads))

    async def _take(self, request: Request) -> None:
        """Handle a message in parts, so that one with very many commands does not stall other work."""
        reads = reads_of(request)
        while reads:
            await self._wait_for_capacity()
            capacity = self._read_capacity()
            await self._wait_for_admission(None, reads[:capacity])
            await self._take_reads(reads[:capacity])
            reads = reads[capacity:]
        for number, batch in enumerate(self._batches(request), start=1):
            for index, part in enumerate(batch.in_parts(self._commands_max)):
                if index or number % limits.BATCHES_AT_ONCE == 0:
                    await trio.lowlevel.checkpoint()
                await self._wait_for_capacity()
                await self._wait_for_admission(part, ())
                await self._take_commands(part)

    async def _wait_for_capacity(self) -> None:
        while self._is_full():
            self._capacity_freed = trio.Event()
            await self._capacity_freed.wait()

    # Implemented by nodes and proxies.

    def _batches(self, request: Request) -> list[Batch]:
        """Return the batches of the message that is handled next."""
        return batches_of(request)

    def _is_full(self) -> bool:
        """True if no more requests are accepted until the client has consumed some replies."""
        return self._read_capacity() <= 0 or self._replies.free_bytes < 0

    def _on_reply_sent(self) -> None:
        """Wake the receiver, because a reply was sent."""
        self._capacity_freed.set()

    @abstractmethod
    def _read_capacity(self) -> int:
        """Return how many more reads may be pending."""

    @abstractmethod
    def _start_reads(self, reads: Sequence[Read]) -> bool:
        """Start reads synchronously. Return False, and start none, if that would have to wait."""

    @abstractmethod
    def _start_commands(self, batch: Batch) -> bool:
        """Start commands synchronously. Return False, and start none, if that would have to wait."""

    async def _take_reads(self, reads: Sequence[Read]) -> None:
        """Start reads on the stream's task. A subclass whose `_start_reads` can return False must override
        this."""
        self._start_reads(reads)

    async def _take_commands(self, batch: Batch) -> None:
        """Like `_take_reads`, for commands."""
        self._start_commands(batch)
