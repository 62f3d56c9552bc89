"""The pace of sending to many watchers: to a few streams, then other tasks get their time.

One event may go to ten thousand streams. Each costs tens of microseconds; served all at once, they hold up
the heartbeats and everything else for half a second. Every watch stream's writer uses this module.
"""

from collections.abc import Awaitable, Callable

import trio

from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import WATCH_SENDS_AT_ONCE
from raftd.shared.transport.stream import MessageStream, StreamEnded


class SendPacing:
    """`caught_up` returns when other tasks have had their turn."""

    def __init__(self, sends_per_turn: int, caught_up: Callable[[], Awaitable[None]]) -> None:
        self._sends_per_turn = sends_per_turn
        self._caught_up = caught_up
        self._left = sends_per_turn
        self._left_at_once = WATCH_SENDS_AT_ONCE
        self._waiting = trio.lowlevel.ParkingLot()
        self._used_up = trio.Event()

    def may_send_at_once(self) -> bool:
        """Return True for the right to send one message now. Otherwise its stream's writer has to wait for
        its turn."""
        has_right = self._left_at_once > 0
        self._left_at_once -= has_right
        if not self._left_at_once:
            self._used_up.set()
        return has_right

    async def next(self) -> None:
        """Wait for the right to send once, first come first served."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._left:
            self._left -= 1
            return
        self._used_up.set()
        await self._waiting.park()

    async def run(self) -> None:
        """Run until cancelled. It may be begun again: some may have been waiting since."""
        self._used_up.set()
        while True:
            await self._used_up.wait()
            self._used_up = trio.Event()
            await self._caught_up()
            woken = self._waiting.unpark(count=self._sends_per_turn)
            self._left = self._sends_per_turn - len(woken)
            self._left_at_once = WATCH_SENDS_AT_ONCE
            if self._waiting:
                self._used_up.set()


def send_at_once(stream: MessageStream, pacing: SendPacing, message: Serialized) -> bool:
    """Send a message without waiting, if nothing waits for this stream. Return False if it is to be sent by
    the stream's writer, which also notices a client that has left."""
    try:
        return stream.takes_now() and pacing.may_send_at_once() and stream.offer(message)
    except (StreamEnded, Status):
        return False
