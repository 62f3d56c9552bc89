"""Decides how long the calls of clients wait for each other, to go to a node in one message."""

import math
from collections.abc import Callable

import trio

from proxyd import config
from raftd.shared.transport.polling import Poller


class BatchWindow:
    """A message costs the nodes ten times as much as one more call in it, or far more. So calls gather until
    as many as are `expected` have come, the longer the slower the nodes answer. Then `send` is called."""

    def __init__(self, send: Callable[[], None]) -> None:
        self.expected = 0
        """So many clients seem to call."""
        self._send = send
        self._poller = Poller.get()
        self._timer = trio.CancelScope()
        """No task is woken while calls keep coming: they put its deadline off."""
        self._due_at = self._latest_at = math.inf
        self._is_complete = False
        self._answer_s = 0.0
        """How long the answer to a message takes, averaged over the last ones."""

    def arrived(self, count: int) -> None:
        """Note a call, with which so many wait."""
        if self._is_complete:
            return
        if count >= self.expected:
            self._is_complete = True
            self._poller.call_soon(self._end)
        elif count % config.CALLS_OF_A_CROWD == 1:
            # Clients that have just been answered come back in a crowd. Calls that come by themselves, as
            # those of Kubernetes' nodes, would trickle in for ever.
            now = trio.current_time()
            if count == 1:
                self._latest_at = now + max(
                    config.CALLS_GATHER_S, min(self._answer_s, config.BUSY_CALLS_GATHER_S)
                )
            step_s = min(self._answer_s * config.CALL_AWAITED_PART, config.BUSY_CALL_AWAITED_S)
            self._timer.deadline = self._due_at = min(
                now + max(config.CALL_AWAITED_S, step_s), self._latest_at
            )

    def answered(self, sent_at: float) -> None:
        """Note the first answer to a message that was sent at this time of Trio's clock."""
        self._answer_s += (trio.current_time() - sent_at - self._answer_s) * config.LATEST_ANSWER_PART

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            with trio.CancelScope(deadline=self._due_at) as self._timer:
                await trio.sleep_forever()
            # The time may have passed while this process had no core: what has come meanwhile is read first.
            await trio.lowlevel.checkpoint()
            if trio.current_time() >= self._due_at:
                self._end()

    def _end(self) -> None:
        self._is_complete = False
        self._timer.deadline = self._due_at = math.inf
        self._send()
