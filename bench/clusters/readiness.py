"""Waits until a process of a local cluster is serving. Used by the launcher, the demo and the tests.

The waits have no timeout; the caller sets one.
"""

from collections.abc import Callable
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import Dial, dial
from raftd.shared.errors import PERMISSION_DENIED_ERROR, Status, needs_login
from raftd.shared.pb import health_pb2, rpc_pb2

CALL_TIMEOUT_S = 1.0
RETRY_DELAY_S = 0.05

_CHECK = health_pb2.DESCRIPTOR.services_by_name["Health"].methods_by_name["Check"]
_STATUS = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Status"]


async def until_leader_known(url: str, dial: Dial = dial) -> None:
    """Wait until the node at `url` answers and knows a leader."""
    try:
        await _until(url, dial, _STATUS, rpc_pb2.StatusRequest(), lambda reply: bool(reply.leader))
    except Status:  # authentication is on, and only the health check needs no user
        await until_healthy(url, dial)


async def until_healthy(url: str, dial: Dial = dial) -> None:
    """Wait until the server at `url` reports SERVING."""
    serving = health_pb2.HealthCheckResponse.SERVING
    await _until(
        url, dial, _CHECK, health_pb2.HealthCheckRequest(), lambda reply: bool(reply.status == serving)
    )


async def _until(
    url: str, dial: Dial, method: MethodDescriptor, request: Message, is_ready: Callable[[Any], bool]
) -> None:
    async with dial(parse_endpoint(url)) as channel:
        while True:
            try:
                if is_ready(await channel.unary(method, request, timeout=CALL_TIMEOUT_S)):
                    return
            except Status as status:  # any other error means that the server is not up yet
                if needs_login(status) or PERMISSION_DENIED_ERROR.matches(status):
                    raise
            await trio.sleep(RETRY_DELAY_S)
