"""A connection shared by several tasks of a client, and replaced when it breaks.

A client has three: for its session stream, for its watches, and for leases and unary calls. Each dials on
first use. A `SharedLink` does not see the calls on its connection, so callers report each call's outcome to
it. A connection that has been replaced stays open until its writes have ended.
"""

import math
import random
from collections.abc import Callable, Sequence
from typing import Final

import trio

from clientctl.arguments.endpoints import EndpointSelector
from clientctl.config import ClientLimits
from clientctl.connection.advertised import dial_expected
from clientctl.connection.endpoint_race import EndpointRace
from clientctl.connection.last_resort import Redirects
from clientctl.connection.link import Dial, Link, unwrapped
from clientctl.errors import names_no_leader, never_sent
from raftd.shared import errors
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.reasons import Reason
from raftd.shared.tasks.running_calls import RunningCalls
from raftd.shared.transport.client.channel import Channel

DIAL_TIMED_OUT: Final = errors.OwnError(errors.UNAVAILABLE, "no connection", Reason.DIAL_TIMED_OUT)
"""Callers get it with the link's `last_error` as its cause."""


class SharedLink:
    """Maintains the connection from one task, `run`. `get` waits for the connection. After a caller reports
    `failed` or `not_leader`, `get` returns a new one, with backoff once all endpoints have failed."""

    def __init__(
        self,
        addresses: Sequence[str],
        dial: Dial,
        limits: ClientLimits,
        dial_timeout_s: float = math.inf,
        race: EndpointRace | None = None,
    ) -> None:
        self.addresses = addresses
        self.has_several_addresses = len(addresses) > 1
        self.has_reached_server = False
        """True once any server has answered, even if it could not serve."""
        self.dial = dial
        self.on_dial_failed: Callable[[str], None] = lambda address: None
        """Called with an address that could not be dialled. Callers of `get` never see such a failure."""
        self.on_failed: Callable[[Status], None] = lambda error: None
        """Called with `last_error` after each failure to dial, and after each one that a caller reports."""
        self._selector = EndpointSelector(addresses, limits, lambda: random.uniform(0.5, 1.0))
        self._dial_timeout_s = dial_timeout_s
        self._race = race or EndpointRace(addresses, dial)
        # True if the next address to dial has just answered on another connection.
        self._is_probed = False
        self._redirects = Redirects()
        self._connection_wanted = trio.Event()
        self._link: Link | None = None
        self.writes = RunningCalls()
        """Callers count their writes on the current connection here. Other calls are repeated on the next."""
        self.on_replaced: Callable[[], None] = lambda: None
        """Called when the current connection stops getting new calls."""
        self._link_changed = trio.Event()
        # The start of the current run of failed connection attempts.
        self._failing_since = math.inf
        # The last redirect, kept until it is used to choose the next server.
        self._redirect: NotLeader | None = None
        # The leader that the last redirect has named, until another address is chosen.
        self._expected_leader: ExpectedServer | None = None
        self._last_error: Status | None = None
        # The address of a server that has reported no leader, until a leader is found or that server fails.
        self._leaderless_address: str | None = None

    @property
    def last_error(self) -> Status | None:
        """Why calls are not being served, for callers that time out. A missing leader is reported in
        preference to an unreachable endpoint, because it is the more useful cause."""
        return (
            errors.NO_LEADER.status().at(self._leaderless_address)
            if self._leaderless_address
            else self._last_error
        )

    @property
    def is_connected(self) -> bool:
        """True once the current server has completed the handshake. A link from a custom dial function counts
        as connected as soon as it has been dialled."""
        if self._link is None:
            return False
        return not isinstance(channel := unwrapped(self._link), Channel) or channel.is_connected

    @property
    def has_met_no_leader(self) -> bool:
        """True if a server has turned this link away for lack of a leader, and none has served it since."""
        return self._leaderless_address is not None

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
        async with trio.open_nursery() as connections:
            while True:
                await self._connection_wanted.wait()
                is_over = trio.Event()
                connections.start_soon(self._connect, is_over)
                await is_over.wait()
                await trio.sleep(self._choose_next())

    async def _connect(self, is_over: trio.Event) -> None:
        """Provide one connection. Set `is_over` when it has failed or been replaced, and let it drain."""
        expected = self._expected_leader
        is_probed, self._is_probed = self._is_probed, False
        try:
            dialling = dial_expected(self.dial, expected) if expected else self.dial(self.address)
            async with dialling as link:
                if not is_probed:
                    self._race.enter(link, self._selector.failed_rounds, self._redirects.addresses)
                writes = self.writes = RunningCalls()
                provided_link = self._redirects.link_for(self.address, link)
                self._set_link(provided_link)
                while self._link is provided_link:
                    await self._link_changed.wait()
                is_over.set()
                await writes.wait_drained()
        except Status as error:
            if not is_over.is_set():
                self._record_failure(error)
                self.on_dial_failed(self.address)
                is_over.set()

    def _choose_next(self) -> float:
        """Choose the next address, and return the seconds to wait before dialling it."""
        redirect, self._redirect = self._redirect, None
        pause_s = (
            self._selector.on_not_leader(redirect.client_urls) if redirect else self._selector.on_failure()
        )
        if redirect is None or (self._expected_leader and self._expected_leader.address != self.address):
            self._expected_leader = None
        assert self._expected_leader or self.address in self.addresses, (
            "an advertised address must be checked"
        )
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
            self._connection_wanted.set()
            await self._link_changed.wait()
        return self._link

    def failed(self, link: Link, error: Status) -> None:
        """Leave `link`, because it is disconnected or its server is unavailable."""
        if self._link is link:
            self._record_failure(error)
            self._set_link(None)

    def not_leader(
        self, link: Link, reply: NotLeader, leader: ExpectedServer | None = None, *, is_probed: bool = False
    ) -> None:
        """Leave `link`, and dial the server that `reply` names: either `leader`, or one of the endpoints.
        `is_probed` means that this server has just answered on another connection, so no other endpoint is
        raced against it."""
        if self._link is link:
            self.reached()
            self._last_error = Status(errors.UNAVAILABLE, f"{self.address} is not the leader")
            self._leaderless_address = None if reply.leader else self.address
            self._redirect, self._expected_leader, self._is_probed = reply, leader, is_probed
            self._set_link(None)

    def move_to(self, address: str) -> None:
        """Leave the connection for one to an endpoint that answers sooner."""
        if self._link is not None and address != self.address:
            self.served()
            self._redirect, self._expected_leader, self._is_probed = (
                NotLeader(client_urls=[address]),
                None,
                True,
            )
            self._set_link(None)

    def return_to(self, address: str) -> None:
        """Go back to a member that is out of rotation, and ask it to serve nevertheless."""
        self.move_to(address)
        self._redirects.addresses.add(address)

    def served(self) -> None:
        """Record that a call was answered, which resets the backoff."""
        self._selector.on_served()
        self._redirects.clear()
        self._leaderless_address = None
        self.reached()

    def reached(self) -> None:
        """Record that a server has answered, even if it could not serve."""
        self.has_reached_server = True
        self._failing_since = math.inf

    def _record_failure(self, error: Status) -> None:
        self._last_error = error.at(self.address)
        self._redirects.on_failure(self.address, error)
        self.has_reached_server |= not never_sent(error)
        if names_no_leader(error):
            self._leaderless_address = self.address
        elif self._leaderless_address == self.address:
            self._leaderless_address = None
        self.on_failed(self.last_error or error)
        has_answered = names_no_leader(error) or errors.TIMEOUT_APPLIED_INDEX.matches(error)
        if error.known_outcome == Outcome.NOT_DONE and not has_answered:
            self._failing_since = min(self._failing_since, trio.current_time())
        else:
            self._failing_since = math.inf

    def _set_link(self, link: Link | None) -> None:
        self._link = link
        if link is None:
            self.on_replaced()
        self._connection_wanted = trio.Event()
        self._link_changed.set()
        self._link_changed = trio.Event()
