"""Carries the calls that require a leader across a change of leader.

Such a call is refused while no leader is known, and stock clients do not retry writes. But a leader may hand
over on a mere suspicion, which must fail no call. So these calls first wait briefly for the successor.
"""

import math
from functools import partial
from typing import Any

import trio

from raftd.shared.frontend.backend import Leadership, wants_leader
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method


class Handover:
    """`run` must be running."""

    def __init__(self, leadership: Leadership) -> None:
        self._leadership = leadership
        self._expected_until = -math.inf
        """Until when a successor is worth waiting for."""

    async def run(self) -> None:
        """Follow the leadership until cancelled."""
        while True:
            self._expected_until = math.inf if self._leadership.has_leader else self._wait_until()
            await self._leadership.wait_change()

    def _wait_until(self) -> float:
        return min(self._expected_until, trio.current_time() + ATTEMPT_S)

    def bridged(self, method: Method, start: Start) -> Start:
        """Return an implementation that runs `start` once that wait is over."""
        return partial(self._start, start)

    def _start(self, start: Start, request: Any, call: Call) -> None:
        if self._leadership.has_leader or not wants_leader(call.metadata):
            start(request, call)
        else:
            call.spawn(partial(self.await_successor, call), lambda _: start(request, call))

    async def await_successor(self, call: Call) -> None:
        """Wait briefly if the call requires a leader, and there is none. A handler that runs in a task needs
        this too, because the leader may have gone before that task has started."""
        halfway = (trio.current_time() + call.deadline) / 2  # the caller needs time to try another server
        with trio.move_on_at(min(self._wait_until(), halfway)):
            while not self._leadership.has_leader and wants_leader(call.metadata):
                await self._leadership.wait_change()
