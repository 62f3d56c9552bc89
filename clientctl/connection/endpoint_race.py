"""Dials the other endpoints in parallel if one does not respond, such as a stopped machine (RFC 8305).

The endpoint that is dialled first gets a *head start*. If it stays silent for longer, the other endpoints are
dialled too, and if one of them answers first, the silent connection attempt fails. Only connections race,
never calls: to the caller, the silent endpoint looks as if it had refused the connection, so the caller moves
on to its next endpoint as usual.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from clientctl.arguments.default_timeouts import HEAD_START_MIN_S, HEAD_START_S, HEAD_START_SHARE
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import LEADER_TABLE, Dial, Link, unwrapped
from raftd.shared.errors import Status
from raftd.shared.pb.table_pb2 import WatchTableRequest
from raftd.shared.transport.client.channel import Channel, Fallback
from raftd.shared.transport.stream import StreamEnded

SILENCE_REMEMBERED_S: Final = 10.0
"""After an endpoint has lost a race, it gets only `HEAD_START_MIN_S` for this long, so that a client's other
connections do not each wait for it again."""
DOUBLINGS_MAX: Final = 6
"""The head start doubles at most this often. By then, even `HEAD_START_MIN_S` has grown longer than a
connection attempt."""


class EndpointRace:
    """Shared by all connections of one client. `timeout_s` is the default timeout of its calls."""

    def __init__(
        self,
        endpoints: Sequence[str],
        dial: Dial,
        timeout_s: float = math.inf,
        *,
        head_start_s: float = HEAD_START_S,
    ) -> None:
        self.deadline = math.inf
        """The deadline of the latest call that has a timeout of its own, on Trio's clock."""
        self.head_start_s = head_start_s
        """How long an endpoint may be silent before the others are dialled, if the timeout allows."""
        self._endpoints = endpoints
        self._dial = dial
        self._timeout_s = timeout_s
        self._silent_until: dict[str, float] = {}

    def enter(self, link: Link, failed_rounds: int = 0, out_of_rotation: Iterable[str] = ()) -> None:
        """Make each connection attempt of `link` race against the other endpoints, except those in
        `out_of_rotation`. `failed_rounds` is how often all endpoints have failed in turn. The head start
        grows with it, because the only endpoint that can serve may be a distant one."""
        channel = unwrapped(link)
        excluded = set(out_of_rotation)
        if not isinstance(channel, Channel):
            return
        address, full_head_start_s = channel.address, 0.0

        def head_start_s() -> float:
            nonlocal full_head_start_s
            full_head_start_s = self._full_head_start_s()  # only here is the caller's deadline visible
            return self._head_start_s(address, failed_rounds, full_head_start_s)

        if others := [other for other in self._other_addresses(address) if other not in excluded]:
            channel.set_fallback(
                Fallback(head_start_s, lambda: self._another_answers(address, others, full_head_start_s))
            )

    async def is_down(self, endpoint: str) -> bool:
        """True if no connection to `endpoint` can be made, or it is silent while another one answers."""
        with suppress(Status, ValueError):
            async with self._dial(parse_endpoint(endpoint)) as link:
                self.enter(link)
                await _connect(link)
                return False
        return True

    async def live_first(self, endpoints: Sequence[str]) -> Sequence[str]:
        """Return `endpoints`, rotated to begin with the first that is not down."""
        if len(endpoints) == 1:
            return endpoints  # there is no choice, so do not wait for a probe
        for position, endpoint in enumerate(endpoints):
            if not await self.is_down(endpoint):
                return (*endpoints[position:], *endpoints[:position])
        return endpoints

    def _other_addresses(self, address: str) -> list[str]:
        """Return the other addresses, in the order in which callers try them."""
        addresses = list(dict.fromkeys(map(parse_endpoint, self._endpoints)))
        if address not in addresses:
            return addresses
        position = addresses.index(address)
        return addresses[position + 1 :] + addresses[:position]

    def _head_start_s(self, address: str, failed_rounds: int, full_head_start_s: float) -> float:
        """Return how long `address` may be silent before the other endpoints are dialled."""
        is_known_silent = trio.current_time() < self._silent_until.get(address, -math.inf)
        if is_known_silent and not failed_rounds:
            return HEAD_START_MIN_S
        doublings = min(max(0, failed_rounds - 1), DOUBLINGS_MAX)
        return max(HEAD_START_MIN_S, full_head_start_s) * (1 << doublings)

    def _full_head_start_s(self) -> float:
        """Return `head_start_s`, or less if the call that is connecting has little time left."""
        now = trio.current_time()
        deadline = min(trio.current_effective_deadline(), self.deadline if self.deadline > now else math.inf)
        return max(0.0, min(self.head_start_s, HEAD_START_SHARE * min(self._timeout_s, deadline - now)))

    async def _another_answers(self, address: str, others: Sequence[str], leader_timeout_s: float) -> bool:
        """Dial `others`, one shortly after the other. Return True as soon as one has answered and has a
        leader; False if all fail. An endpoint without a leader can still serve serializable reads, so it wins
        too if it has found no leader after `leader_timeout_s`."""

        async def dial(position: int) -> None:
            await trio.sleep(position * HEAD_START_MIN_S)
            with suppress(Status):
                async with self._dial(others[position]) as link:
                    await _connect(link)
                    with trio.move_on_after(leader_timeout_s):
                        await _wait_for_leader(unwrapped(link))
                    self._record_result(others[position], [address, *others[:position]])
                    dialling.cancel_scope.cancel()

        async with trio.open_nursery() as dialling:
            for position in range(len(others)):
                dialling.start_soon(dial, position)
        return dialling.cancel_scope.cancel_called

    def _record_result(self, winner: str, losers: Sequence[str]) -> None:
        """Mark the losers as silent. An endpoint that is marked already keeps its expiry time: it had only
        the shortest head start, so losing again does not show that it is still down."""
        now = trio.current_time()
        still_silent = {address: until for address, until in self._silent_until.items() if until > now}
        self._silent_until = dict.fromkeys(losers, now + SILENCE_REMEMBERED_S) | still_silent
        self._silent_until.pop(winner, None)


async def _connect(link: Link) -> None:
    """Wait until the link is connected. Raises Status. A link from a custom dial function is connected as
    soon as it has been dialled."""
    if isinstance(channel := unwrapped(link), Channel):
        await channel.connect()


async def _wait_for_leader(link: Link) -> None:
    """Wait until the server reports a leader. Return at once for etcd, which has no leader table."""
    with suppress(Status, StreamEnded):
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            while not (await stream.receive_all())[-1].leader:
                pass
