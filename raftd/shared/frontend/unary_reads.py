"""Batches the linearizable reads of unary calls.

A batch costs the cluster ten times as much as one more read in it. So reads that arrive together share a
batch, a busy server waits briefly to fill one, and while enough batches are in flight, new reads accumulate
for the next.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial

import trio

from raftd.shared.frontend import limits
from raftd.shared.session.batching import BatchWindow
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call

BatchedRead = tuple[Call, bytes, bool]
"""A call, its request, and whether that is a transaction."""


class ReadBatches(ABC):
    """Collects reads for the subclass to execute. The result of a cancelled call is dropped."""

    def __init__(self) -> None:
        self._poller = Poller.get()
        self._batch: list[BatchedRead] = []
        self._unanswered = 0
        """Batches in flight that have no result yet."""
        self._unanswered_reads = 0
        self._on_the_wire = 0
        """How many more batches may be in flight because the network is slow."""
        self._batch_window = BatchWindow(self._window_closed)
        self._is_window_open = False

    @abstractmethod
    def _execute(self, batch: Sequence[BatchedRead], now: float, answered: Callable[[], None]) -> None:
        """Start the reads and finish their calls later. Call `answered` once, with the first results."""

    @abstractmethod
    def _network_s(self) -> float:
        """Return the network's share of the time for a read."""

    def add(self, request: bytes, call: Call, txn: bool) -> None:
        """Add a call to the next batch."""
        self._batch.append((call, request, txn))
        if len(self._batch) == 1:
            self._is_window_open = self._batch_window.expected >= limits.READ_BATCH_MIN
            if not self._is_window_open:
                self._poller.call_soon(self._send_if_few)
        if self._is_window_open:
            self._batch_window.arrived(len(self._batch))

    async def run(self) -> None:
        """Run the batch window's timer until cancelled."""
        await self._batch_window.run()

    def _window_closed(self) -> None:
        self._is_window_open = False
        self._send_if_few()

    def _send_if_few(self) -> None:
        """Send the batch. If many are in flight, leave that to the next answer or a timer."""
        if self._unanswered < limits.READ_MESSAGES_UNANSWERED + self._on_the_wire:
            self._send()
        else:
            self._poller.call_later(self._send)

    def _answered(self, reads: int, sent_at: float) -> None:
        self._unanswered = max(0, self._unanswered - 1)
        self._unanswered_reads = max(0, self._unanswered_reads - reads)
        network_s = self._network_s()
        self._on_the_wire = min(
            int(network_s / limits.READ_MESSAGE_SPACING_S), limits.READ_MESSAGES_ON_THE_WIRE_MAX
        )
        self._batch_window.answered(sent_at, network_s)
        if not self._is_window_open:
            self._send()

    def _send(self) -> None:
        if not self._batch:
            return
        batch, self._batch = self._batch, []
        now = trio.current_time()
        self._unanswered += 1
        self._unanswered_reads += len(batch)
        self._batch_window.expected = min(self._unanswered_reads, limits.READ_BATCH_MAX)
        try:
            self._execute(batch, now, partial(self._answered, len(batch), now))
        except Exception as error:
            # Start counting afresh, because `answered` may or may not be called.
            self._unanswered = self._unanswered_reads = 0
            end_all([call for call, _, _ in batch], error)


def end_all(calls: Sequence[Call], error: Exception) -> None:
    """Fail the unanswered calls of a batch."""
    status = calls[0].status_of(error)
    for call in calls:
        if call.has_no_task:
            call.end(status)
