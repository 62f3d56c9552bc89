"""Tracks a server's calls in flight, over any protocol, to end them at shutdown or when their certificate
becomes invalid."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from raftd.shared.errors import STOPPING, Status
from raftd.shared.tls.limits import CERTIFICATES_POLL_S
from raftd.shared.transport.call import Call

if TYPE_CHECKING:  # it imports the certificate library, which a plaintext client does not need
    from raftd.serving.tls.access_control import Guard


class Calls:
    """The calls in flight. `guard` is the access control that admitted them, if any. `why_closed` returns
    the status with which they end when the port is closed."""

    def __init__(self, guard: Guard | None) -> None:
        self.why_closed: Callable[[], Status] = STOPPING.status
        self._guard = guard
        self.in_flight: set[Call] = set()

    def stop(self, *, streams_only: bool = False) -> None:
        """End the calls, because the server is stopping."""
        for call in list(self.in_flight):
            if not streams_only or call.method.is_open_ended:
                call.end(self.refusal())

    def refusal(self) -> Status:
        return self.why_closed()

    async def expel(self) -> None:
        """Until cancelled: end the calls whose certificates have expired, or been revoked, or lost their
        CA."""
        if self._guard is None or self._guard.certificates is None:
            await trio.sleep_forever()
        while True:
            with trio.move_on_after(CERTIFICATES_POLL_S):
                await self._guard.certificates.changed.wait()
            for call in list(self.in_flight):
                try:
                    if reason := self._guard.why_not(call.certificate):
                        call.end(self._guard.expelled(call.method.path, call.certificate, reason))
                except Exception as error:
                    call.fail(error)
