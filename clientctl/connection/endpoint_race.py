"""Dials the other endpoints in parallel if one does not respond, such as a stopped machine (RFC 8305).

Only connections race, never calls. The loser fails before it has carried any, just as if it had been refused,
so callers try their next endpoint by their usual rules.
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
"""A loser gets only the shortest head start for this long, so that a client's connections wait only once."""
DOUBLINGS_MAX: Final = 6
"""After this many, even the shortest head start outlasts a connection attempt."""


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
        """Let `link` fall back to the other endpoints whenever it connects, except to those
        `out_of_rotation`. Its head start grows with each round in which no endpoint has served, because the
        only one that can may be far away."""
        channel, excluded = unwrapped(link), set(out_of_rotation)
        if not isinstance(channel, Channel):
            return
        address, share_s = channel.address, 0.0

        def head_start_s() -> float:
            nonlocal share_s
            share_s = self._share_s()  # only this function runs in the caller's cancel scopes
            return self._head_start_s(address, failed_rounds, share_s)

        if others := [other for other in self._others(address) if other not in excluded]:
            channel.set_fallback(Fallback(head_start_s, lambda: self._overtake(address, others, share_s)))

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

    def _others(self, address: str) -> list[str]:
        """Return the other addresses, in the order in which callers try them."""
        addresses = list(dict.fromkeys(map(parse_endpoint, self._endpoints)))
        if address not in addresses:
            return addresses
        position = addresses.index(address)
        return addresses[position + 1 :] + addresses[:position]

    def _head_start_s(self, address: str, failed_rounds: int, share_s: float) -> float:
        now, seconds = trio.current_time(), HEAD_START_MIN_S
        if failed_rounds or now >= self._silent_until.get(address, now):
            seconds = max(seconds, share_s)
        return seconds * (1 << min(max(0, failed_rounds - 1), DOUBLINGS_MAX))

    def _share_s(self) -> float:
        """Return `head_start_s`, or less if the call that is connecting has little time left."""
        now = trio.current_time()
        deadline = min(trio.current_effective_deadline(), self.deadline if self.deadline > now else math.inf)
        return max(0.0, min(self.head_start_s, HEAD_START_SHARE * min(self._timeout_s, deadline - now)))

    async def _overtake(self, address: str, others: Sequence[str], leader_timeout_s: float) -> bool:
        """Return True as soon as one of `others` has answered and has a leader; False if all fail. One
        without a leader still serves serializable reads, so it counts after `leader_timeout_s`."""

        async def dial(position: int) -> None:
            await trio.sleep(position * HEAD_START_MIN_S)
            with suppress(Status):
                async with self._dial(others[position]) as link:
                    await _connect(link)
                    with trio.move_on_after(leader_timeout_s):
                        await _until_led(unwrapped(link))
                    self._remember(others[position], [address, *others[:position]])
                    dialling.cancel_scope.cancel()

        async with trio.open_nursery() as dialling:
            for position in range(len(others)):
                dialling.start_soon(dial, position)
        return dialling.cancel_scope.cancel_called

    def _remember(self, winner: str, losers: Sequence[str]) -> None:
        """A loss with the shortest head start proves little, so it does not prolong the memory."""
        now = trio.current_time()
        known = {address: until for address, until in self._silent_until.items() if until > now}
        self._silent_until = dict.fromkeys(losers, now + SILENCE_REMEMBERED_S) | known
        self._silent_until.pop(winner, None)


async def _connect(link: Link) -> None:
    """Raises Status. A program's own kind of link is connected once it has been dialled."""
    if isinstance(channel := unwrapped(link), Channel):
        await channel.connect()


async def _until_led(link: Link) -> None:
    """Wait for as long as the server says that it knows no leader. etcd does not say."""
    with suppress(Status, StreamEnded):
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            while not (await stream.receive_all())[-1].leader:
                pass
