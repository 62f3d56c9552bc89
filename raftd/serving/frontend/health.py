"""grpc.health.v1: reports SERVING while a leader is known, so that load balancers pick working servers."""

from collections.abc import Callable, Sequence

from raftd.serving.frontend.backend import Leadership
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import health_pb2
from raftd.shared.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from raftd.shared.transport.call import Call


class Health:
    """Handlers of grpc.health.v1.Health. Clients may query one of `services`, or the whole server with an
    empty name. `leadership.wait_change` must also return when `is_leaving` changes."""

    def __init__(
        self,
        leadership: Leadership,
        services: Sequence[Service],
        is_leaving: Callable[[], bool] = lambda: False,
    ) -> None:
        self._leadership = leadership
        self._names = {"", *[service.name for service in services]}
        self._is_leaving = is_leaving

    def service(self) -> Service:
        return Service(
            health_pb2.DESCRIPTOR.services_by_name["Health"], {"Check": self.check, "Watch": self.watch}
        )

    async def check(self, request: HealthCheckRequest, call: Call) -> HealthCheckResponse:
        if request.service not in self._names:
            raise Status(errors.NOT_FOUND, f"unknown service {request.service!r}")
        return self._response(request.service)

    async def watch(self, request: HealthCheckRequest, call: Call) -> None:
        """Send the status immediately and on every change. An unknown service stays SERVICE_UNKNOWN, as the
        protocol requires."""
        while True:
            sent = self._response(request.service)
            await call.send(sent)
            while self._response(request.service) == sent:  # the state may have changed while sending
                await self._leadership.wait_change()

    def _response(self, service: str) -> HealthCheckResponse:
        if service not in self._names:
            return HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
        if self._leadership.has_leader and not self._is_leaving():
            return HealthCheckResponse(status=HealthCheckResponse.SERVING)
        return HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING)
