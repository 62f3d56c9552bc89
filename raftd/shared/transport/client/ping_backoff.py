"""How often servers may be pinged, learned from their complaints.

A server ends the connection of a client that pings more often than it allows, and does not say how often that
is. The client connects again, so the server is remembered by its address.
"""

from typing import Final

import trio

from raftd.shared.transport.options import PING_PAUSE_MAX_S, PING_PAUSE_S, PINGED_SERVERS

COMPLAINT: Final = "too_many_pings"
"""The reason of a GOAWAY, in all implementations of gRPC."""

_pauses: Final[trio.lowlevel.RunVar[dict[str, float]]] = trio.lowlevel.RunVar("pauses between pings")


def ping_pause_s(address: str, wanted_s: float) -> float:
    """Return the seconds between two pings: `wanted_s`, or what the server has been found to take."""
    return max(wanted_s, _pauses.get({}).get(address, 0.0))


def complained(address: str) -> None:
    """Ping a server less often from its next connection on."""
    pauses = _pauses.get({})
    longer_s = 2 * pauses.pop(address, PING_PAUSE_S / 2)
    while len(pauses) >= PINGED_SERVERS:
        del pauses[next(iter(pauses))]
    _pauses.set({**pauses, address: min(longer_s, PING_PAUSE_MAX_S)})
