"""The one place that holds or refuses the calls that require a leader (etcd's `WithRequireLeader`).

Stock clients neither retry a refused write nor resume a refused watch. But a leader may hand over on a mere
suspicion, which must not cause calls to fail. So these calls first wait briefly for the successor.

No handler checks again: the leader may be lost just after a call has passed the gate, and the call then waits
like any other.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from raftd.serving.frontend.backend import Leadership, wants_leader
from raftd.shared import errors
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method


class LeaderGate:
    """Makes calls wait briefly for a leader. `refusal` returns the error for a call that finds no leader.
    `run` must be running."""

    def __init__(
        self, leadership: Leadership, refusal: Callable[[], errors.Error] = lambda: errors.NO_LEADER
    ) -> None:
        self._leadership = leadership
        self._refusal = refusal
        self._expected_until = math.inf
        """Until when a leader is worth waiting for. A server also waits during its first second, because
        clients that have several endpoints return to a restarted server before it has heard from the
        leader."""

    async def run(self) -> None:
        """Follow the leadership until cancelled."""
        while True:
            self._expected_until = math.inf if self._leadership.has_leader else self._wait_until()
            await self._leadership.wait_change()

    def _wait_until(self) -> float:
        return min(self._expected_until, current_time() + ATTEMPT_S)

    def guarded(self, method: Method, start: Start) -> Start:
        """Return an implementation that runs `start` once the call has passed the gate."""
        return partial(self._start, start)

    def _start(self, start: Start, request: Any, call: Call) -> None:
        if self._leadership.has_leader or not wants_leader(call.metadata):
            start(request, call)
        else:
            call.spawn(partial(self._await_leader, call.deadline), lambda _: start(request, call))

    async def _await_leader(self, deadline: float) -> None:
        halfway = (current_time() + deadline) / 2  # the caller needs time to try another server
        with trio.move_on_at(min(self._wait_until(), halfway)):
            while not self._leadership.has_leader:
                await self._leadership.wait_change()
        if not self._leadership.has_leader:
            raise self._refusal().not_done()
