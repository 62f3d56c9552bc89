"""An HTTP/1.1 server on a dedicated port, for the JSON gateway and monitoring."""

from collections.abc import Awaitable, Callable

import trio

from raftd.serving.transport.admission import Admission
from raftd.serving.transport.asgi import Application
from raftd.serving.transport.descriptors import Priority
from raftd.serving.transport.http1 import Http1Connection
from raftd.serving.transport.listener import listen, serve_connections
from raftd.shared.budgets import STALL_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import supervise
from raftd.shared.transport.raw_sockets import detach_socket
from raftd.shared.transport.sockets import Socket


async def serve_http(
    application: Application,
    address: str,
    shutdown_requested: Callable[[], Awaitable[None]],
    grace_s: float,
    priority: Priority = Priority.CLIENTS,
    admission: Admission | None = None,
    *,
    admits: Callable[[str], bool] = lambda host: True,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `shutdown_requested` returns, then give requests in flight `grace_s` to finish. `address`
    is "host:port"; `task_status` receives the bound port. A connection is closed unless `admits` accepts its
    IP address. Raises AddressInUse or CannotListen."""
    connections: set[Http1Connection] = set()
    gate = admission or Admission()

    async def serve(accepted: trio.SocketStream) -> None:
        try:
            host, port = accepted.socket.getpeername()[:2]
            connected = detach_socket(accepted, STALL_S)
        except OSError:
            return  # reset before it was served
        if not admits(host):
            connected.close()
            return
        written = Socket(connected, lambda: connection.on_writable())
        connection = Http1Connection(
            written, application, {"client": (host, port)}, gate, f"http:{host}:{port}"
        )
        connections.add(connection)
        try:
            await connection.run()
        finally:
            connections.discard(connection)
            written.close()

    listeners = await listen(address, priority, gate.evict_connections)
    async with trio.open_nursery() as answering:
        async with trio.open_nursery() as accepting:
            for listener in listeners:
                accepting.start_soon(serve_connections, listener, serve, answering)
            task_status.started(listeners[0].socket.getsockname()[1])
            await supervise(shutdown_requested)
            accepting.cancel_scope.cancel()
        for connection in connections:
            connection.stop()
        answering.cancel_scope.deadline = current_time() + grace_s
