"""Paces the fan-out to watchers: sends to a few streams, then yields to other tasks.

One event may go to ten thousand streams, at tens of microseconds each. Sending to all in one go would stall
heartbeats and everything else for half a second. All watch streams share this pacing.
"""

from collections.abc import Awaitable, Callable

import trio

from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import WATCH_SENDS_AT_ONCE
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.stream import MessageStream, StreamEnded


class SendPacing:
    """Grants a limited number of sends per turn of the event loop. `caught_up` returns once other tasks have
    run."""

    def __init__(self, sends_per_turn: int, caught_up: Callable[[], Awaitable[None]]) -> None:
        self._sends_per_turn = sends_per_turn
        self._caught_up = caught_up
        self._permits = sends_per_turn
        self._direct_permits = WATCH_SENDS_AT_ONCE
        """The permits for *direct* sends, which bypass the stream's writer task."""
        self._waiting = Waiters()
        self._exhausted = trio.Event()

    def may_send_at_once(self) -> bool:
        """Take a permit for one direct send. If this returns False, the message must go through the stream's
        writer."""
        has_permit = self._direct_permits > 0
        self._direct_permits -= has_permit
        if not self._direct_permits:
            self._exhausted.set()
        return has_permit

    async def next(self) -> None:
        """Wait for a permit to send once. Waiters are served in order of arrival."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._permits:
            self._permits -= 1
            return
        self._exhausted.set()
        await self._waiting.park()

    async def run(self) -> None:
        """Replenish the permits until cancelled. Safe to restart: it first wakes any writers that are already
        waiting."""
        self._exhausted.set()
        while True:
            await self._exhausted.wait()
            self._exhausted = trio.Event()
            await self._caught_up()
            woken = min(len(self._waiting), self._sends_per_turn)
            self._waiting.unpark(woken)
            self._permits = self._sends_per_turn - woken
            self._direct_permits = WATCH_SENDS_AT_ONCE
            if self._waiting:
                self._exhausted.set()


def send_at_once(stream: MessageStream, pacing: SendPacing, message: Serialized) -> bool:
    """Send a message directly if the stream is idle. Return False to leave it to the stream's writer, which
    also detects a disconnected client."""
    try:
        return stream.is_writable() and pacing.may_send_at_once() and stream.offer(message)
    except StreamEnded, Status:
        return False
