"""The calls that a server has under way, however they came: they end with it, and with their callers'
rights."""

from typing import TYPE_CHECKING, Final

import trio

from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.transport.call import Call
from raftd.shared.transport.options import CERTIFICATES_POLL_S

if TYPE_CHECKING:  # it takes the library for certificates along, which a client in plaintext can do without
    from raftd.shared.transport.tls.access_control import Guard


STOPPING_TEXT: Final = "the server is stopping"


class Calls:
    """`guard` is who let them in, if somebody did."""

    def __init__(self, guard: "Guard | None") -> None:
        self._guard = guard
        self.under_way: set[Call] = set()

    def stop(self, *, streams_only: bool = False) -> None:
        """End them, because the server stops."""
        for call in list(self.under_way):
            if not streams_only or call.method.is_stream:
                call.end(stopping())

    async def expel(self) -> None:
        """Until cancelled: end the streams of those whose certificates have expired or were revoked."""
        if self._guard is None or self._guard.certificates is None:
            await trio.sleep_forever()
        while True:
            with trio.move_on_after(CERTIFICATES_POLL_S):
                await self._guard.certificates.changed.wait()
            for call in list(self.under_way):
                if reason := self._guard.why_not(call.certificate):
                    call.end(self._guard.expelled(call.method.path, call.certificate, reason))


def stopping() -> Status:
    return Status(UNAVAILABLE, STOPPING_TEXT)
