"""Routes HTTP requests on the gRPC client port to the gateway or to the monitoring pages."""

from typing import Final

from raftd.shared.errors import Status
from raftd.shared.gateway.application import Gateway
from raftd.shared.gateway.exchange import Exchange
from raftd.shared.transport.server.asgi import Application, Receive, Scope, Send

MONITORING_METHOD: Final = "/etcdserverpb.Maintenance/Status"
"""Permission to call this method also grants access to the monitoring pages."""

_MONITORING: Final = ("metrics", "livez", "readyz", "status", "status.json", "keys", "keys.json")


class ClientPort:
    """An ASGI application. `monitoring` has its own request limit, so it still responds when the gateway is
    saturated."""

    def __init__(self, gateway: Gateway, monitoring: Application) -> None:
        self._gateway = gateway
        self._monitoring = monitoring

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"].removeprefix("/").partition("/")[0] not in _MONITORING:
            await self._gateway(scope, receive, send)
            return
        exchange = Exchange(scope, receive, send)
        try:
            exchange.admit(MONITORING_METHOD)
        except Status as refusal:
            await exchange.fail(refusal)
        else:
            await self._monitoring(scope, receive, send)
