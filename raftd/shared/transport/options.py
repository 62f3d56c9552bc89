"""The limits and timeouts of the transport. Those of HTTP/2 itself are in `raftd.shared.http2`.

Clients pass one of the `…_OPTIONS` to `connect`.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from raftd.shared.settings.networks import Networks

if TYPE_CHECKING:
    import trio

STREAM_MESSAGES: Final = 256
"""Messages queued in each direction of a stream before the sender blocks."""

STREAM_BYTES: Final = 1024 * 1024
"""Bytes queued in each direction. A single larger message is allowed, or it could never be sent."""

MAX_WRITE_BYTES: Final = 1024 * 1024
"""Bytes that a connection sends before yielding to others: about a millisecond."""

FEW_STREAMS: Final = 4
"""On a connection with more streams, messages wait for the end of the round and share a system call."""

RECEIVE_BYTES: Final = 4 * 1024 * 1024
"""The largest message that a server accepts. It exceeds etcd's 1.5 MiB request limit, so that our own check
can answer `request is too large`, and also a peer's largest append."""

CLIENT_RECEIVE_BYTES: Final = 2**31 - 1
"""The largest reply that a client accepts, as in etcd's own client: a range may return the whole store."""


CONNECT_S: Final = 1.0
"""A connection attempt fails if the server is silent for this long, and the next server is tried. TLS takes
several round trips, each of which restarts this timeout."""

CONNECT_S_MAX: Final = 20.0
"""The total time to connect, including TLS and the server's settings; as in grpc-go."""


class Liveness(NamedTuple):
    """Keepalive settings. A server that has been silent for `after_s` is pinged, and is disconnected if
    nothing arrives within `timeout_s`. Pings are at least `pause_s` apart. An idle connection is pinged only
    with `without_calls`."""

    after_s: float
    timeout_s: float
    without_calls: bool
    pause_s: float = 0.0


class ClientOptions(NamedTuple):
    """A client's keepalive settings, and the largest message that it accepts."""

    liveness: Liveness
    dead_after_s: int
    """The TCP timeout for an unresponsive machine."""
    receive_bytes: int = CLIENT_RECEIVE_BYTES
    logs_slow_dns: bool = False
    plaintext_networks: Networks = ()
    """A connection without TLS goes only to these, or to loopback, however its address was learned."""
    tunnel: Callable[[str, int], Awaitable[trio.SocketStream]] | None = None
    """Connects to a host and port from another machine, which also resolves the name. It raises OSError."""


CLIENT_OPTIONS: Final = ClientOptions(Liveness(2.0, 2.0, without_calls=False, pause_s=6.0), dead_after_s=15)
"""Suitable for any server: etcd closes connections that ping more often than every 5 s, or while idle. A hung
server is detected within the usual operation timeout of 5 s."""

LINK_OPTIONS: Final = ClientOptions(
    Liveness(1.0, 1.0, without_calls=True), dead_after_s=3, logs_slow_dns=True
)
"""For proxyd's long-lived links to nodes: a hung node is detected in about two seconds."""

PEER_OPTIONS: Final = LINK_OPTIONS._replace(liveness=Liveness(1.0, 4.0, without_calls=True))
"""For the links between nodes. Raft itself detects a hung leader. A leader that is merely short of CPU still
answers, and cutting its link would leave the outcome of its pending writes unknown."""
