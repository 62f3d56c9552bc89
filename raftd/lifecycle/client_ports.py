"""Serves a node's clients, except while the node is too sick even to pass their calls on
(`raftd.node.health`).

While the node refuses clients, its ports speak only HTTP/1.1, for health checks and metrics, and refuse JSON
calls. To gRPC clients the ports appear closed, like those of a dead member. Refusing each call would not be
enough: gRPC's load balancing keeps sending calls to a server for as long as the server accepts connections,
and stock clients do not retry writes. Each connection is told the reason in HTTP/1.1, which raftd's own
clients read.
"""

from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.lifecycle.assembly.core import Core
from raftd.lifecycle.assembly.services import Services
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.security import Security
from raftd.serving.gateway.application import Gateway
from raftd.serving.gateway.client_port import ClientPort
from raftd.serving.gateway.routes import routes
from raftd.serving.process.monitoring import Monitoring
from raftd.serving.transport.grpc_server import serve
from raftd.shared.errors import STOPPING, Status, out_of_rotation
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX, MIB, SHUTDOWN_STEP_S
from raftd.shared.log import get_logger
from raftd.shared.outcomes import Outcome
from raftd.shared.transport.call import Call
from raftd.shared.transport.options import RECEIVE_BYTES

log = get_logger()

_REFUSING_CLIENTS: Final = "standing aside: clients are refused while the other members are healthy"
WATCH_HANDOVER_S: Final = SHUTDOWN_STEP_S / 4
DRAIN_S: Final = 2 * SHUTDOWN_STEP_S
"""How long a node that closes its ports waits for watchers to be told where to resume, and then for unary
calls to finish."""


class ClientPorts:
    """Opens the client ports, and reopens them in the other mode whenever the node begins or ceases to refuse
    clients."""

    def __init__(self, core: Core, services: Services, security: Security) -> None:
        self._core = core
        self._services = services
        self._security = security
        self._has_closed_ports = False
        """True from when the node begins to refuse clients until its ports are open again."""

    async def run(
        self, monitoring: Monitoring, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled, and then drain. Raises AddressInUse or CannotListen."""
        node = self._core.node
        while True:
            refuses_clients = self._has_closed_ports = node.refuses_clients
            async with trio.open_nursery() as serving:
                gateway = await self._open(serving, monitoring, refuses_clients=refuses_clients)
                task_status.started()
                # Trio accepts only one call of `started`.
                task_status = trio.TASK_STATUS_IGNORED
                try:
                    while node.refuses_clients == refuses_clients:
                        await node.wait_change()
                    if not refuses_clients:
                        self._has_closed_ports = True
                        if not node.is_expected_elsewhere:
                            log.warning(_REFUSING_CLIENTS)
                            await trio.sleep(config.SHUTDOWN_SETTLE_S)
                        await self.hand_over_watches()
                        # Unlike a write, a waiting read is better retried at another member than drained
                        # here.
                        node.reads.refuse_waiting(self._out_of_rotation_error())
                finally:
                    gateway.stop(DRAIN_S, self._why_closed())
                serving.cancel_scope.cancel()  # cancelling makes the ports drain their calls

    async def hand_over_watches(self) -> None:
        """Let watchers know where to resume."""
        with trio.move_on_after(WATCH_HANDOVER_S):
            await self._services.watch.hand_over()

    async def _open(self, serving: trio.Nursery, monitoring: Monitoring, *, refuses_clients: bool) -> Gateway:
        configuration, security, services = (
            self._core.configuration,
            self._security,
            self._services.for_clients,
        )
        if refuses_clients:
            services = [service.wrapped(lambda method, start: self._refuse) for service in services]
        streams_max, traffic = configuration.max_concurrent_streams, self._services.metrics.traffic
        json_routes = routes(services) if configuration.enable_grpc_gateway else {}
        gateway = Gateway(json_routes, monitoring.health, configuration.allowed_hosts, streams_max, traffic)
        application = ClientPort(gateway, monitoring)
        served, plaintext = configuration.served_client_urls, configuration.plaintext_client_urls
        for guard, urls in (
            (security.clients, [url for url in served if url not in plaintext]),
            (security.plaintext_clients, plaintext),
        ):
            serve_urls = partial(
                serve,
                application=application,
                guard=guard,
                admission=self._core.admission,
                grace_s=DRAIN_S,
                traffic=traffic,
                receive_bytes=_receive_bytes(configuration),
                streams_max=streams_max,
                serves_http2=not refuses_clients,
                why_closed=self._why_closed,
            )
            if urls:
                await serving.start(serve_urls, [address_of(url) for url in urls], services)
        if not refuses_clients:
            log.info("serving", name=configuration.name, clients=[address_of(url) for url in served])
        return gateway

    def _why_closed(self) -> Status:
        node = self._core.node
        return (
            STOPPING.status()
            if node.is_leaving or not self._has_closed_ports
            else self._out_of_rotation_error()
        )

    def _out_of_rotation_error(self) -> Status:
        return out_of_rotation(self._core.node.out_of_rotation_reason)

    def _refuse(self, request: object, call: Call) -> None:
        raise self._out_of_rotation_error().with_outcome(Outcome.NOT_DONE)


def _receive_bytes(configuration: NodeConfiguration) -> int:
    """Return the largest message that clients may send. A request that only just exceeds --max-request-bytes
    must arrive, to get etcd's error."""
    return max(RECEIVE_BYTES, min(configuration.max_request_bytes, LARGE_MESSAGE_BYTES_MAX) + MIB)
