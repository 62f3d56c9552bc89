"""Serves a node in memory on a socket, for programs and for code that has no Trio."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.pb import rpc_pb2, session_pb2
from tests.unit.clientctl.servers import Node


@asynccontextmanager
async def served(node: Node) -> AsyncIterator[str]:
    """Serve a node's reads and its session stream. Yields the address."""

    async def read(request: rpc_pb2.RangeRequest, call: object) -> object:
        return node.unary("Range", request)

    async def execute(call: Any) -> None:
        while True:
            for request in await call.receive_all():
                await call.send(node.answer(request))

    services = [
        Service(rpc_pb2.DESCRIPTOR.services_by_name["KV"], {"Range": read}),
        Service(
            session_pb2.DESCRIPTOR.services_by_name["Session"], {"Stream": execute} if node.sessions else {}
        ),
    ]
    async with trio.open_nursery() as nursery:
        (port,) = await nursery.start(serve, ["127.0.0.1:0"], services)
        yield f"127.0.0.1:{port}"
        nursery.cancel_scope.cancel()
