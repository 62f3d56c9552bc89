"""A connection shared by several tasks of a client, and replaced when it breaks.

A client has three: for its session stream, for its watches, and for leases and unary calls. Each dials on
first use. It does not see the calls made on it, so callers report their outcome.
"""

import math
import random
from collections.abc import Callable, Sequence
from typing import Final

import trio

from clientctl.arguments.endpoints import EndpointSelector
from clientctl.config import ClientLimits
from clientctl.connection.advertised import dial_expected
from clientctl.connection.link import Dial, Link
from clientctl.errors import names_no_leader, never_sent
from raftd.shared import errors
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.reasons import Reason

DIAL_TIMED_OUT: Final = errors.OwnError(errors.UNAVAILABLE, "no connection", Reason.DIAL_TIMED_OUT)
"""Callers get it with the link's `last_error` as its cause."""


class SharedLink:
    """Maintains the connection from one task, `run`. `get` waits for the connection. After a caller reports
    `failed` or `not_leader`, `get` returns a new one, with backoff once all endpoints have failed."""

    def __init__(
        self, addresses: Sequence[str], dial: Dial, limits: ClientLimits, dial_timeout_s: float = math.inf
    ) -> None:
        self.addresses = addresses
        self.has_several_addresses = len(addresses) > 1
        self.has_reached_server = False
        """True once any server has answered, even if it could not serve."""
        self.dial = dial
        self.on_dial_failed: Callable[[str, Status], None] = lambda address, error: None
        """Called with the failures that no caller sees, because no link came of them."""
        self._selector = EndpointSelector(addresses, limits, lambda: random.uniform(0.5, 1.0))
        self._dial_timeout_s = dial_timeout_s
        self._wanted = trio.Event()
        self._link: Link | None = None
        self._changed = trio.Event()
        # The start of the current run of failed connection attempts.
        self._failing_since = math.inf
        # The last redirect, kept until it is used to choose the next server.
        self._hint: NotLeader | None = None
        # The leader that the last redirect has named, for as long as its address is the one to dial.
        self._expected: ExpectedServer | None = None
        self._last_error: Status | None = None
        # The address of a server that has said that it knows no leader, until there is news of one.
        self._leaderless: str | None = None

    @property
    def last_error(self) -> Status | None:
        """Why no server serves, for callers that time out. The lack of a leader explains more than another
        endpoint that is down."""
        return errors.NO_LEADER.status().at(self._leaderless) if self._leaderless else self._last_error

    @property
    def has_met_no_leader(self) -> bool:
        """True if a server has turned this link away for lack of a leader, and none has served it since."""
        return self._leaderless is not None

    @property
    def has_tried_all(self) -> bool:
        """True if all other endpoints have failed since a call was last served."""
        return self._selector.has_tried_all

    @property
    def address(self) -> str:
        """The address of the current connection, or the next one to be dialled."""
        return self._selector.current

    @property
    def dial_timed_out(self) -> bool:
        """True if no endpoint has been reachable for the whole dial timeout."""
        return trio.current_time() - self._failing_since >= self._dial_timeout_s

    async def run(self) -> None:
        """Connect and reconnect, until cancelled."""
        while True:
            await self._wanted.wait()
            try:
                expected = self._expected
                async with (
                    dial_expected(self.dial, expected) if expected else self.dial(self.address) as link
                ):
                    self._set(link)
                    while self._link is link:
                        await self._changed.wait()
            except Status as error:
                self._record_failure(error)
                self.on_dial_failed(self.address, error)
            await trio.sleep(self._choose_next())

    def _choose_next(self) -> float:
        """Choose the next address, and return the seconds to wait before dialling it."""
        hint, self._hint = self._hint, None
        pause_s = self._selector.on_not_leader(hint.client_urls) if hint else self._selector.on_failure()
        if hint is None or (self._expected and self._expected.address != self.address):
            self._expected = None
        assert self._expected or self.address in self.addresses, "an advertised address must be checked"
        return pause_s

    def leader_in(self, redirect: NotLeader, cluster_id: int) -> ExpectedServer | None:
        """Return the server that a node of this cluster redirects to, or None if it cannot be dialled."""
        address = self._selector.address_among(redirect.client_urls)
        return None if address is None else ExpectedServer(address, cluster_id, redirect.leader)

    async def get_by(self, deadline: float) -> Link | None:
        """Like `get`, but return None if there is no connection by `deadline`, on Trio's clock."""
        if self._link is None:
            with trio.CancelScope(deadline=deadline):
                await self.get()
        return self._link

    async def get(self) -> Link:
        """Return the connection; wait until there is one."""
        while self._link is None:
            self._wanted.set()
            await self._changed.wait()
        return self._link

    def failed(self, link: Link, error: Status) -> None:
        """Drop `link`, because it is disconnected or its server is unavailable."""
        if self._link is link:
            self._record_failure(error)
            self._set(None)

    def not_leader(self, link: Link, reply: NotLeader, leader: ExpectedServer | None = None) -> None:
        """Drop `link`, and dial the server that `reply` names next. That is either `leader`, or one of the
        endpoints."""
        if self._link is link:
            self.reached()
            self._last_error = Status(errors.UNAVAILABLE, f"{self.address} is not the leader")
            self._leaderless = None if reply.leader else self.address
            self._hint, self._expected = reply, leader
            self._set(None)

    def move_to(self, address: str) -> None:
        """Drop the connection for one to an endpoint that answers sooner."""
        if self._link is not None and address != self.address:
            self.served()
            self._hint, self._expected = NotLeader(client_urls=[address]), None
            self._set(None)

    def served(self) -> None:
        """Record that a call was answered, which resets the backoff."""
        self._selector.on_served()
        self._leaderless = None
        self.reached()

    def reached(self) -> None:
        """Record that a server has answered, even if it could not serve."""
        self.has_reached_server = True
        self._failing_since = math.inf

    def _record_failure(self, error: Status) -> None:
        self._last_error = error.at(self.address)
        self.has_reached_server |= not never_sent(error)
        if names_no_leader(error):
            self._leaderless = self.address
        elif self._leaderless == self.address:
            self._leaderless = None
        if error.known_outcome == Outcome.NOT_DONE and not names_no_leader(error):
            self._failing_since = min(self._failing_since, trio.current_time())
        else:
            self._failing_since = math.inf

    def _set(self, link: Link | None) -> None:
        self._link = link
        self._wanted = trio.Event()
        self._changed.set()
        self._changed = trio.Event()
