"""Routes HTTP requests on the gRPC client port to the gateway or to the monitoring pages."""

from typing import Final

from raftd.serving.gateway.application import Gateway
from raftd.serving.transport.asgi import Application, Receive, Scope, Send

_MONITORING: Final = ("metrics", "livez", "readyz", "status", "status.json", "keys", "keys.json")


class ClientPort:
    """An ASGI application. `monitoring` has its own access control, and its own request limit, so it still
    responds when the gateway is saturated."""

    def __init__(self, gateway: Gateway, monitoring: Application) -> None:
        self._gateway = gateway
        self._monitoring = monitoring

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_front_page = (scope["method"], scope["path"]) == ("GET", "/")
        is_monitoring = is_front_page or scope["path"].removeprefix("/").partition("/")[0] in _MONITORING
        await (self._monitoring if is_monitoring else self._gateway)(scope, receive, send)
