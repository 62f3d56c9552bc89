"""Nodes that only introduce themselves to each other, over real gRPC on loopback."""

from collections.abc import Awaitable, Callable

import trio

from raftd.peers.bootstrap import BootstrapHandshake
from raftd.services.peer import PeerService
from raftd.serving.transport.grpc_server import serve
from raftd.store import Member
from tests.support.waiting import BOUND_S


class Newcomer:
    """A node that is about to form its cluster."""

    def __init__(self, name: str, member_id: int, token: str = "token") -> None:
        self.name = name
        self.member_id = member_id
        self.token = token
        self.members: dict[str, str] = {}
        """Filled once the ports are known; the handshake sees it."""
        self.me = Member(member_id, name, (f"http://{name}:2380",), (f"http://{name}:2379",))
        self.handshake = BootstrapHandshake(token, self.me, self.members)

    async def serve(self, task_status: trio.TaskStatus[list[int]]) -> None:
        await serve(["127.0.0.1:0"], [PeerService(self.handshake).service()], task_status=task_status)


async def among(newcomers: list[Newcomer], act: Callable[[], Awaitable[None]]) -> None:
    """Serves all of them, tells each the addresses, and acts."""
    async with trio.open_nursery() as nursery:
        addresses = {}
        for newcomer in newcomers:
            (port,) = await nursery.start(newcomer.serve)
            addresses[newcomer.name] = f"http://127.0.0.1:{port}"
        for newcomer in newcomers:
            newcomer.members.update(addresses)
        with trio.fail_after(BOUND_S):
            await act()
        nursery.cancel_scope.cancel()
