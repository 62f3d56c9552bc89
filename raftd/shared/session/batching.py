"""Decides how long to delay clients' calls so that they can be batched into one message."""

import math
from collections.abc import Callable

import trio

from raftd.shared.frontend import limits
from raftd.shared.tasks.polling import Poller


class BatchWindow:
    """A message costs the cluster at least ten times as much as one more call in it. So the window stays open
    until the `expected` number of calls has arrived or a timer fires, and then calls `send`. The slower the
    nodes answer, the longer the timer."""

    def __init__(self, send: Callable[[], None]) -> None:
        self.expected = 0
        """The estimated number of active clients."""
        self._send = send
        self._poller = Poller.get()
        self._timer = trio.CancelScope()
        """Arriving calls postpone its deadline, without waking a task."""
        self._due_at = self._latest_at = math.inf
        self._is_complete = False
        self._answer_s = 0.0
        """The moving average of the time until a message is answered, without the network's share."""

    def arrived(self, count: int) -> None:
        """Record a call; `count` calls are now waiting."""
        if self._is_complete:
            return
        if count >= self.expected:
            self._is_complete = True
            self._poller.call_soon(self._end)
        elif count % limits.CALLS_PER_BURST == 1:
            # Clients that were just answered return in a burst, so wait for the rest of it. The upper limit
            # is for independent calls, like those of Kubernetes' nodes, which would trickle in forever.
            now = trio.current_time()
            if count == 1:
                self._latest_at = now + max(
                    limits.BATCH_WAIT_S, min(self._answer_s, limits.BUSY_BATCH_WAIT_S)
                )
            step_s = min(self._answer_s * limits.CALL_AWAITED_PART, limits.BUSY_CALL_AWAITED_S)
            self._timer.deadline = self._due_at = min(
                now + max(limits.CALL_AWAITED_S, step_s), self._latest_at
            )

    def answered(self, sent_at: float, network_s: float) -> None:
        """Record the first answer to a message that was sent at this time of Trio's clock. The time on the
        network does not count, because larger batches would not shorten it."""
        busy_s = max(0.0, trio.current_time() - sent_at - network_s)
        self._answer_s += (busy_s - self._answer_s) * limits.LATEST_ANSWER_PART

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            with trio.CancelScope(deadline=self._due_at) as self._timer:
                await trio.sleep_forever()
            # The timer may have fired while this process was descheduled: first read what has arrived
            # meanwhile.
            await trio.lowlevel.checkpoint()
            if trio.current_time() >= self._due_at:
                self._end()

    def _end(self) -> None:
        self._is_complete = False
        self._timer.deadline = self._due_at = math.inf
        self._send()
