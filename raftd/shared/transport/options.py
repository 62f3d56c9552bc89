"""The limits and timeouts of the transport and of HTTP. Those of HTTP/2 itself are in `raftd.shared.http2`.

Clients pass one of the `…_OPTIONS` to `connect`.
"""

from typing import Final, NamedTuple

STREAM_MESSAGES: Final = 256
"""Messages queued in each direction of a stream before the sender blocks."""

STREAM_BYTES: Final = 1024 * 1024
"""Bytes queued in each direction. A single larger message is allowed, or it could never be sent."""

MAX_WRITE_BYTES: Final = 1024 * 1024
"""Bytes that a connection sends before yielding to others: about a millisecond."""

RECEIVE_BYTES: Final = 4 * 1024 * 1024
"""The largest message that a server accepts. It exceeds etcd's 1.5 MiB request limit, so that our own check
can answer `request is too large`, and also a peer's largest append."""

CLIENT_RECEIVE_BYTES: Final = 2**31 - 1
"""The largest reply that a client accepts, as in etcd's own client: a range may return the whole store."""

CONNECTION_UNSENT_BYTES: Final = 1024 * 1024 * 1024
"""Above this many bytes of replies waiting for one client's flow-control windows, its new calls are refused.
This fits the largest reply, with others beside it."""

STATUS_TEXT_BYTES: Final = 4096
"""A status text is truncated to this size, because some clients accept only 8 KiB of headers."""

DEAD_CLIENT_S: Final = 20
"""A client is disconnected if its machine is unresponsive, or it reads nothing, for this long. Its streams
hold memory."""

CLIENT_PING_S: Final = 10.0
"""A client is pinged after this long a silence, which keeps load balancers from closing the connection and
detects dead clients. It is disconnected after three unanswered pings."""

STREAM_OPENING_S: Final = 10.0
"""A TCP connection that has not sent its protocol's first bytes within this time is closed."""

STREAM_LINGER_S: Final = 1.0
"""How long a stopping server waits for clients to read the end of their streams and close."""

PENDING_CALLS: Final = 100_000
"""Concurrent calls per connection. It is high because admission control belongs in the services: a client
blocked by this limit would not learn why."""

CONNECT_S: Final = 1.0
"""A connection attempt fails if the server is silent for this long, and the next server is tried. TLS takes
several round trips, each of which restarts this timeout."""

CONNECT_S_MAX: Final = 20.0
"""The total time to connect, including TLS and the server's settings; as in grpc-go."""

RESOLVE_S: Final = 20.0
"""The timeout of a DNS lookup, which precedes both. The C library waits 5 s for each dead name server."""
SLOW_DNS_S: Final = 0.9
SLOW_NAMES_LOGGED: Final = 256
"""A server logs a lookup that takes this long, once for each of this many names."""

NEXT_ADDRESS_S: Final = 0.25
"""If a name has several addresses, the next one is tried too after this time."""

PING_INTERVAL_S: Final = 1.0
PINGS_KEPT: Final = 300
"""Servers measure the round trip of a link as the minimum of this many pings, sent at this interval."""
FIRST_PINGS: Final = 8
FIRST_PINGS_PAUSE_S: Final = 0.02
"""The first measurement takes this many pings, with a shorter pause."""

RECONNECT_PAUSE_S: Final = 0.1
"""The pause between connection attempts, for a call that waits for its server."""

CALL_ATTEMPTS: Final = 3
"""The number of attempts for a call that the server has certainly not processed."""

CALL_BLOCK_CACHE_SIZE: Final = 256
"""Encoded request headers cached per connection."""


PING_PAUSE_S: Final = 330.0
"""The ping interval for a server that has complained of too many pings. gRPC servers allow one every five
minutes, unless configured otherwise, as etcd is."""

PING_PAUSE_MAX_S: Final = 7200.0
"""The interval doubles after each further complaint, up to this."""

PINGED_SERVERS: Final = 1024
"""The number of servers whose complaints are tracked."""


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


CLIENT_OPTIONS: Final = ClientOptions(Liveness(2.0, 2.0, without_calls=False, pause_s=6.0), dead_after_s=15)
"""Suitable for any server: etcd closes connections that ping more often than every 5 s, or while idle. A hung
server is detected within the usual operation timeout of 5 s."""

LINK_OPTIONS: Final = ClientOptions(
    Liveness(1.0, 1.0, without_calls=True), dead_after_s=3, logs_slow_dns=True
)
"""For proxyd's long-lived links to nodes: a hung node is detected in about two seconds."""

PEER_OPTIONS: Final = LINK_OPTIONS._replace(liveness=Liveness(1.0, 4.0, without_calls=True))
"""For the links between nodes. Raft itself detects a hung leader. One that is merely short of CPU still
answers, and cutting its link would leave the outcome of its pending writes unknown."""

# HTTP (raftd.shared.process.http_server) and the monitoring endpoints (raftd.shared.process.monitoring).
HTTP_HEADERS_BYTES: Final = 16 * 1024
HTTP_IDLE_S: Final = 60.0
"""A connection is closed if its first request does not arrive, or any request is not completed, within this
time. Between requests it stays open, as with etcd, or a client that pools it would lose its next request.
Only the client or failed TCP keepalives end it."""
MAX_MONITORING_REQUESTS: Final = 32
"""Concurrent requests; further ones are refused."""
CHECK_TIMEOUT_S: Final = 2.0
"""The timeout of one /livez or /readyz check; a load balancer would rather retry than wait longer."""
LAG_PROBE_S: Final = 0.5
"""The interval between measurements of the event loop's lag. Each wakes an idle process."""
