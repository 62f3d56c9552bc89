"""Backs off keepalive pings for servers that have complained about them.

A server disconnects a client that pings too often, without saying what it allows. The client then reconnects,
so the interval is tracked by address.
"""

from typing import Final

import trio

from raftd.shared.limits import CACHE_ENTRIES

PING_PAUSE_S: Final = 330.0
"""The ping interval for a server that has complained of too many pings. gRPC servers allow one every five
minutes, unless configured otherwise, as etcd is."""
PING_PAUSE_MAX_S: Final = 7200.0
"""The interval doubles after each further complaint, up to this."""


COMPLAINT: Final = "too_many_pings"
"""The GOAWAY text that all gRPC implementations use for this."""

_pauses: Final[trio.lowlevel.RunVar[dict[str, float]]] = trio.lowlevel.RunVar("pauses between pings")


def ping_pause_s(address: str, wanted_s: float) -> float:
    """Return the ping interval for a server: `wanted_s`, or longer if the server has complained."""
    return max(wanted_s, _pauses.get({}).get(address, 0.0))


def on_complaint(address: str) -> None:
    """Ping a server less often from its next connection on."""
    pauses = _pauses.get({})
    longer_s = 2 * pauses.pop(address) if address in pauses else PING_PAUSE_S
    while len(pauses) >= CACHE_ENTRIES:
        del pauses[next(iter(pauses))]
    _pauses.set({**pauses, address: min(longer_s, PING_PAUSE_MAX_S)})
