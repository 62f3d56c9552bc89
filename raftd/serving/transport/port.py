"""What all connections of one port share: its routes, access control, admission and calls in flight."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import trio

from raftd.serving.transport.active_calls import Calls
from raftd.serving.transport.admission import Admission
from raftd.serving.transport.asgi import Application
from raftd.serving.transport.call_counters import MethodCalls, Route, Traffic
from raftd.serving.transport.service import Service
from raftd.shared import budgets
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.transport.call import LogFailure

if TYPE_CHECKING:  # it imports the certificate library, which a plaintext client does not need
    from raftd.serving.tls.access_control import Guard

STREAMS_MAX: Final = 2 * budgets.OPERATIONS
"""The most calls that one connection may have open."""


class Port:
    """The state of one listening port. The arguments are as in
    `raftd.serving.transport.grpc_server.serve`."""

    def __init__(
        self,
        services: Iterable[Service],
        application: Application | None,
        guard: Guard | None,
        log_failure: LogFailure,
        receive_bytes: int,
        traffic: Traffic,
        admission: Admission,
        streams_max: int,
    ) -> None:
        self._streams_max = streams_max
        self.admission = admission
        self.traffic = traffic
        self.receive_bytes = receive_bytes
        self.routes = {
            method.path: Route(method, start, traffic.calls_of(method))
            for service in services
            for method, start in service.methods.values()
        }
        self.uncounted = MethodCalls()
        """Counters that no metric shows."""
        self.routes_of_proxies = {
            path: route if route.method.client_streaming else Route(route.method, route.start, self.uncounted)
            for path, route in self.routes.items()
        }
        """A proxy has already counted the calls that it forwards. So only the streams that the proxy shares
        among its clients are counted here."""
        self.guard = guard
        self.log_failure = log_failure
        self.calls = Calls(guard)
        self.tasks: trio.Nursery
        self.refuses_streams = self.refuses_all = False
        self.application = application

    def not_found_text(self, path: str) -> str:
        """Return the error for an unknown method. etcd's users expect its API at the peer port too."""
        is_client_call_at_peer_port = (
            path.startswith("/etcdserverpb.") and "/raftd.peer.Peer/Control" in self.routes
        )
        advice = (
            "; this is a member's peer port, so use its client port" if is_client_call_at_peer_port else ""
        )
        return f"Method not found: {path}{advice}"

    def identity_in(self, certificate: bytes) -> Identity | None:
        return None if self.guard is None else self.guard.identity_in(certificate)

    def streams_max_for(self, identity: Identity | None) -> int:
        """Return how many calls one connection may have open. A proxy's connection gets more, because it
        carries the calls of many clients."""
        is_exempt = not self._streams_max or (identity is not None and identity.role is Role.PROXY)
        return STREAMS_MAX if is_exempt else min(self._streams_max, STREAMS_MAX)

    def why_not(self, certificate: bytes) -> str:
        """Return why this certificate is no longer allowed although TLS accepts it; empty if it is
        allowed."""
        return self.guard.why_not(certificate) if self.guard is not None and certificate else ""

    def scope_of(self, peer: str, certificate: bytes) -> Mapping[str, Any]:
        """Return the ASGI scope of a connection. Its `admit` runs the guard's check for this client."""
        # At a Unix socket, the connection's number stands for the port, and has no upper bound.
        host, _, number = peer.partition(":")[2].rpartition(":")

        def admit(path: str) -> Identity | None:
            return None if self.guard is None else self.guard.admit(path, certificate, ())

        is_tls = self.guard is not None and self.guard.certificates is not None
        scheme = "https" if is_tls else "http"
        return {"client": (host.strip("[]"), int(number)), "admit": admit, "scheme": scheme}

    def on_refused(self, reason: str, peer: str) -> None:
        """Log a connection that cannot be served."""
        if self.guard is not None:
            self.guard.refused_connection(reason, peer)

    def on_handshake_failed(self, reason: str, peer: str) -> None:
        """Log a client whose TLS handshake or certificate was rejected."""
        if self.guard is not None:
            self.guard.on_handshake_failed(reason, peer)
