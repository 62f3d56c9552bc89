"""Decides how long the calls of clients wait for each other, to go to a node in one message."""

from collections.abc import Callable

import trio

from proxyd import config


class Gathering:
    """A message costs the nodes ten times as much as one more call in it, or far more. So calls gather until
    as many as are `expected` have come, the longer the slower the nodes answer. Then `send` is called.
    `count` returns the number of those that wait."""

    def __init__(self, count: Callable[[], int], send: Callable[[], None]) -> None:
        self.expected = 0
        """So many clients seem to call."""
        self._count = count
        self._send = send
        self._arrived = trio.Event()
        self._all_arrived = trio.Event()
        self._answer_s = 0.0
        """How long the answer to a message takes, averaged over the last ones."""

    def arrived(self, count: int) -> None:
        """Note a call, with which so many wait."""
        if count == 1:
            self._arrived.set()
        if count >= self.expected:
            self._all_arrived.set()

    def answered(self, sent_at: float) -> None:
        """Note the first answer to a message that was sent at this time of Trio's clock."""
        self._answer_s += (trio.current_time() - sent_at - self._answer_s) * config.LATEST_ANSWER_PART

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._arrived.wait()
            await self._gather()
            self._arrived, self._all_arrived = trio.Event(), trio.Event()
            self._send()

    async def _gather(self) -> None:
        step_s = min(self._answer_s * config.CALL_AWAITED_PART, config.BUSY_CALL_AWAITED_S)
        gather_s = min(self._answer_s, config.BUSY_CALLS_GATHER_S)
        end_at = trio.current_time() + max(config.CALLS_GATHER_S, gather_s)
        while not self._all_arrived.is_set() and trio.current_time() < end_at:
            before = self._count()
            with trio.move_on_after(max(config.CALL_AWAITED_S, step_s)):
                await self._all_arrived.wait()
            # Clients that have just been answered come back in a crowd. Calls that come by themselves, as
            # those of Kubernetes' nodes, would trickle in for ever.
            if self._count() - before < config.CALLS_OF_A_CROWD:
                return
