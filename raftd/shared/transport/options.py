"""Every bound of the transport and of HTTP, each with its reason. Nothing else lives here; the bounds of
HTTP/2 itself are in `raftd.shared.http2`.

Programs pass one of the `…_OPTIONS` for clients to `connect`.
"""

from typing import Final, NamedTuple

STREAM_MESSAGES: Final = 256
"""Messages that wait in each direction of a stream before its sender has to wait."""

STREAM_BYTES: Final = 1024 * 1024
"""Bytes that wait in each direction; a single larger message is allowed, or it could never be sent."""

SENT_TOGETHER_BYTES: Final = 1024 * 1024
"""Bytes that a connection sends before others have their turn: about a millisecond."""

RECEIVE_BYTES: Final = 4 * 1024 * 1024
"""The largest message a server takes. Above etcd's 1.5 MiB request limit, so that our own check answers
`request is too large`, and above a peer's largest append (hazard 90)."""

CLIENT_RECEIVE_BYTES: Final = 2**31 - 1
"""The largest reply a client takes, as in etcd's own client: a range may return the whole store."""

CONNECTION_UNSENT_BYTES: Final = 1024 * 1024 * 1024
"""Replies that wait for one client's windows; then its new calls are refused. There is room for the largest
reply and for others beside it."""

STATUS_TEXT_BYTES: Final = 4096
"""The text of a status is cut after so many: some clients take no more than 8 KiB of headers."""

DEAD_CLIENT_S: Final = 20
"""A client whose machine answers nothing for so long, or that takes nothing, is lost: its streams hold
memory (hazard 93)."""

CLIENT_PING_S: Final = 10.0
"""A client that has been silent for so long is pinged: balancers cut connections without traffic, and a
client that has vanished is found. After three pings without an answer it is lost."""

STREAM_OPENING_S: Final = 10.0
"""A TCP connection that does not say in this time what it wants is closed (hazard 93)."""

STREAM_LINGER_S: Final = 1.0
"""A server waits so long at the end of a stream until its client has read that and closed."""

PENDING_CALLS: Final = 100_000
"""Calls of one connection that a server takes at the same time. Admission is for the services: a client that
has to wait for this bound does not learn why."""

CONNECT_S: Final = 1.0
"""A server that gives no sign for so long while a connection to it is made is lost: the next one is tried.
TLS over a long way takes several round trips, and each begins this time anew."""

CONNECT_S_MAX: Final = 20.0
"""Time to connect, TLS and the server's first words included; as in grpc-go."""

RECONNECT_PAUSE_S: Final = 0.1
"""Between two attempts to connect, for a call that waits for its server."""

CALL_ATTEMPTS: Final = 3
"""A call that a server has surely not looked at is made so often."""

CALL_BLOCKS_REMEMBERED: Final = 256
"""Headers of calls of one connection that are kept ready-made."""


PING_PAUSE_S: Final = 330.0
"""Between two pings to a server that has complained of too many. gRPC's servers allow one every five minutes,
unless they are told otherwise, as etcd's are."""

PING_PAUSE_MAX_S: Final = 7200.0
"""The pause is doubled after each further complaint, up to this."""

PINGED_SERVERS: Final = 1024
"""Servers whose complaints are remembered."""


class Liveness(NamedTuple):
    """A server that has been silent for `after_s` is asked for a sign of life, and lost if it gives none
    within `timeout_s`. It is not asked again for `pause_s`, and without calls only if `without_calls` is
    true."""

    after_s: float
    timeout_s: float
    without_calls: bool
    pause_s: float = 0.0


class ClientOptions(NamedTuple):
    """The care that a client takes of its connection, and the largest message that it takes."""

    liveness: Liveness
    dead_after_s: int
    """A machine that answers nothing for so long is lost."""
    receive_bytes: int = CLIENT_RECEIVE_BYTES


CLIENT_OPTIONS: Final = ClientOptions(Liveness(2.0, 2.0, without_calls=False, pause_s=6.0), dead_after_s=15)
"""For any server: etcd ends connections that ping more often than every 5 s, or without calls. A server that
hangs is noticed within the usual timeout of an operation, 5 s."""

LINK_OPTIONS: Final = ClientOptions(Liveness(1.0, 1.0, without_calls=True), dead_after_s=3)
"""For the long-lived links of proxyd to nodes: a node that stands still is noticed in about two seconds."""

PEER_OPTIONS: Final = LINK_OPTIONS._replace(liveness=Liveness(1.0, 4.0, without_calls=True))
"""For the links between nodes. Raft notices a leader that stands still. One that is only short of processor
time still answers: cutting its link would leave the outcome of the writes unknown that wait there."""

# HTTP (raftd.shared.process.http_server), and monitoring by it (raftd.shared.process.monitoring).
HTTP_HEADERS_BYTES: Final = 16 * 1024
HTTP_IDLE_S: Final = 60.0
"""A connection on which no request has come is closed after so long, and one whose request comes too slowly.
After a request it stays open, as with etcd: a client that keeps it in a pool would lose the next one. What
ends it is the other side, or its silence to TCP's keepalives."""
MAX_MONITORING_REQUESTS: Final = 32
"""Under way; more are refused."""
CHECK_TIMEOUT_S: Final = 2.0
"""Time for one check of /livez or /readyz; a balancer would rather ask again than wait longer."""
LAG_PROBE_S: Final = 0.5
"""Between two looks at how late the loop is. Each wakes an idle process."""

# Certificates (raftd.shared.transport.tls).
CERTIFICATES_POLL_S: Final = 5.0
"""So often certificate files are looked at for changes, and open streams for certificates that have expired
or were revoked: within twice this a revoked certificate is served nothing any more."""
RECONNECT_BEFORE_EXPIRY_S: Final = 3 * CERTIFICATES_POLL_S
"""A client is made to reconnect this long before its certificate expires, so that it shows a renewed one."""

RENEWAL_DUE: Final = 1 / 3
"""A certificate with less than this part of its lifetime left is warned of, and renewed by
`clientctl certs renew`."""

EXPIRY_REPEAT_S: Final = 3600.0
"""Between two warnings of the same certificate."""

REFUSAL_LINES: Final = 20
REFUSAL_WINDOW_S: Final = 10.0
"""So many different refusals are logged in so long, each once; the others are counted. Strangers must not
fill the log."""

CERTIFICATES_REMEMBERED: Final = 1024
"""Certificates of others whose content is kept after the first call."""
