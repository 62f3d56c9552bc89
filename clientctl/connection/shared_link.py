"""One connection that several tasks of a client use at once, and the next one when it breaks.

A client has one for its session stream, one for its watches, and one for leases and unary calls. It dials
when a user first asks for the connection. It does not see the calls on it: its users report how they ended.
"""

import math
import random
from collections.abc import Sequence

import trio

from clientctl.config import ClientLimits
from clientctl.connection.endpoints import EndpointSelector
from clientctl.connection.link import Dial, Link
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.session_pb2 import NotLeader


class SharedLink:
    """`run` is its one task. `get` waits for the connection. A user that finds it broken calls `failed` or
    `not_leader`, and the next `get` returns another one, after a pause when all endpoints have failed.
    """

    def __init__(
        self, addresses: Sequence[str], dial: Dial, limits: ClientLimits, dial_timeout_s: float = math.inf
    ) -> None:
        self.has_several_addresses = len(addresses) > 1
        self._dial = dial
        self._choice = EndpointSelector(addresses, limits, lambda: random.uniform(0.5, 1.0))
        self._dial_timeout_s = dial_timeout_s
        self._wanted = trio.Event()
        self._link: Link | None = None
        self._changed = trio.Event()
        # Since when every attempt to connect has failed.
        self._failing_since = math.inf
        # The reply of a server that does not lead, until the next server is chosen by it.
        self._hint: NotLeader | None = None
        # Why the last connection ended, for callers that time out.
        self.last_error: str | None = None

    @property
    def address(self) -> str:
        """The address of the present connection, or the next one to be dialled."""
        return self._choice.current

    @property
    def hopeless(self) -> bool:
        """True if there was no connection to any endpoint for the whole dial timeout."""
        return trio.current_time() - self._failing_since >= self._dial_timeout_s

    async def run(self) -> None:
        """Connect and reconnect, until cancelled."""
        while True:
            await self._wanted.wait()
            try:
                async with self._dial(self._choice.current) as link:
                    self._set(link)
                    while self._link is link:
                        await self._changed.wait()
            except Status as error:
                self._note(error)
            hint, self._hint = self._hint, None
            await trio.sleep(
                self._choice.on_failure() if hint is None else self._choice.on_not_leader(hint.client_urls)
            )

    async def get(self) -> Link:
        """Return the connection; wait until there is one."""
        while self._link is None:
            self._wanted.set()
            await self._changed.wait()
        return self._link

    def failed(self, link: Link, error: Status) -> None:
        """Give up `link`: a call found no connection there, or a server that does not serve."""
        if self._link is link:
            self._note(error)
            self._set(None)

    def not_leader(self, link: Link, reply: NotLeader) -> None:
        """Give up `link` for the leader that its server named, if it named one."""
        if self._link is link:
            self._failing_since = math.inf
            self.last_error = f"{self.address} is not the leader" + (
                "" if reply.leader else ", and knows of none"
            )
            self._hint = reply
            self._set(None)

    def served(self) -> None:
        """Note that a call was answered: the next failure is the first one again."""
        self._choice.on_served()
        self._failing_since = math.inf

    def _note(self, error: Status) -> None:
        self.last_error = f"{self.address}: {error.text}"
        if error.outcome == errors.NOT_DONE_OUTCOME:
            self._failing_since = min(self._failing_since, trio.current_time())
        else:
            self._failing_since = math.inf

    def _set(self, link: Link | None) -> None:
        self._link = link
        self._wanted = trio.Event()
        self._changed.set()
        self._changed = trio.Event()
