"""Batches the reads of unary calls.

A batch costs the cluster ten times as much as one more read in it. So reads that arrive together share a
batch, a busy server waits briefly to fill one, and while enough batches are in flight, new reads accumulate
for the next.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from raftd.shared.session.batching import BatchDelay
from raftd.shared.session.limits import READ_BATCH_MIN, SERVER_LIMITS
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call

BatchedRead = tuple[Call, bytes, bool]
"""A call, its request, and whether that is a transaction."""

_BATCHES_IN_FLIGHT: Final = 2
"""How many batches may be unanswered at once: one for each follower of a cluster of three."""
_EXTRA_BATCHES_MAX: Final = 16 * _BATCHES_IN_FLIGHT
"""One more batch may be in flight for each millisecond that a read spends on the network, up to this
many."""
_EXPECTED_READS_MAX: Final = 4 * READ_BATCH_MIN
"""A batch never waits for more reads than this."""


class ReadBatches(ABC):
    """Collects reads for the subclass to execute. The result of a cancelled call is dropped."""

    def __init__(self) -> None:
        self._poller = Poller.get()
        self._batch: list[BatchedRead] = []
        self._unanswered_batches = 0
        """Batches in flight that have no result yet."""
        self._unanswered_reads = 0
        self._extra_batches = 0
        """How many more batches may be in flight because the network is slow."""
        self._expected_reads = 0
        """How many reads the next batch waits for: an estimate of the number of active clients."""
        self._delay = BatchDelay(SERVER_LIMITS.hold_max_s)
        self._timer = trio.CancelScope()

    @abstractmethod
    def _execute(self, batch: Sequence[BatchedRead], now: float, on_answered: Callable[[], None]) -> None:
        """Start the reads and finish their calls later. Call `on_answered` once, with the first results."""

    @abstractmethod
    def _network_s(self) -> float:
        """Return the network's share of the time for a read."""

    def add(self, request: bytes, call: Call, txn: bool) -> None:
        """Add a call to the next batch.

        Most clients send their next read when they have the last answer, so the reads that were in flight
        when the last batch left tell how many to expect. With few clients, the batch is sent at the end of
        the poller's round, with all reads that have arrived in that round. With many clients, the first read
        starts a timer, and the batch is sent when the expected reads have arrived or the timer fires. After
        an idle period the estimate is dropped, or a lone read would wait for clients that have gone.
        """
        self._batch.append((call, request, txn))
        count = len(self._batch)
        may_wait = count == 1 and self._expected_reads >= READ_BATCH_MIN
        if may_wait and not self._unanswered_batches and self._delay.is_idle(current_time()):
            self._expected_reads = 0
        full_count = self._expected_reads if self._expected_reads >= READ_BATCH_MIN else 1
        if count == full_count:
            self._poller.call_soon(self._send_when_allowed)
        elif count == 1:
            self._delay.start(current_time(), count)
            self._timer.deadline = self._delay.due_at

    async def run(self) -> None:
        """Send the batches that do not fill, until cancelled."""
        while True:
            with trio.CancelScope(deadline=self._delay.due_at) as self._timer:
                await trio.sleep_forever()
            # This process may have been descheduled: first read what has arrived meanwhile.
            await trio.lowlevel.checkpoint()
            if self._delay.is_over(current_time(), len(self._batch)):
                self._send_when_allowed()

    def flush(self) -> None:
        """Send the batch now, however many are in flight."""
        self._send()

    def _send_when_allowed(self) -> None:
        """Send the batch. If too many batches are in flight, it waits for the next answer or a timer."""
        if self._delay.due_at != math.inf:
            self._delay.stop()
            self._timer.deadline = math.inf
        if self._unanswered_batches < _BATCHES_IN_FLIGHT + self._extra_batches:
            self._send()
        else:
            self._poller.call_later(self._send)

    def _on_answered(self, reads: int, sent_at: float) -> None:
        self._unanswered_batches = max(0, self._unanswered_batches - 1)
        self._unanswered_reads = max(0, self._unanswered_reads - reads)
        network_s = self._network_s()
        self._extra_batches = min(int(network_s * 1000), _EXTRA_BATCHES_MAX)
        now = current_time()
        self._delay.on_answered(now, now - sent_at - network_s)
        if self._delay.due_at == math.inf:  # no batch is waiting to fill
            self._send()

    def _send(self) -> None:
        if not self._batch:
            return
        batch, self._batch = self._batch, []
        now = current_time()
        self._unanswered_batches += 1
        self._unanswered_reads += len(batch)
        self._expected_reads = min(self._unanswered_reads, _EXPECTED_READS_MAX)
        try:
            self._execute(batch, now, partial(self._on_answered, len(batch), now))
        except Exception as error:
            # Start counting afresh, because `on_answered` may or may not be called.
            self._unanswered_batches = self._unanswered_reads = 0
            end_all([call for call, _, _ in batch], error)


def end_all(calls: Sequence[Call], error: Exception) -> None:
    """Fail the unanswered calls of a batch."""
    status = calls[0].status_of(error)
    for call in calls:
        call.end(status)
