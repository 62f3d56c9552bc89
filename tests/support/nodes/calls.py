"""Calls to one member that several tests make."""

from typing import Any

import pytest
import trio

from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from tests.support.methods import LEASE
from tests.support.nodes.serving import Member
from tests.support.waiting import BOUND_S


async def refused(member: Member, *arguments: Any, **options: Any) -> tuple[int, str, str | None]:
    """Code, text and outcome of a call that fails."""
    with pytest.raises(Status) as raised:
        await member.call(*arguments, **options)
    return raised.value.code, raised.value.text, raised.value.known_outcome


async def grant(member: Member, ttl_s: int = 60, lease: int = 0) -> rpc_pb2.LeaseGrantResponse:
    reply: rpc_pb2.LeaseGrantResponse = await member.call(
        LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(TTL=ttl_s, ID=lease)
    )
    return reply


async def keep_alive(member: Member, *leases: int) -> list[rpc_pb2.LeaseKeepAliveResponse]:
    found: list[rpc_pb2.LeaseKeepAliveResponse] = []
    async with member.channel.stream(LEASE["LeaseKeepAlive"]) as stream:
        for lease in leases:
            await stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
        while len(found) < len(leases):
            found += await stream.receive_all()
    return found


async def time_to_live(member: Member, lease: int, *, keys: bool = False) -> rpc_pb2.LeaseTimeToLiveResponse:
    reply: rpc_pb2.LeaseTimeToLiveResponse = await member.call(
        LEASE["LeaseTimeToLive"], rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=keys)
    )
    return reply


async def read_until_served(member: Member, key: bytes) -> bytes | None:
    with trio.fail_after(BOUND_S):
        while True:
            try:
                return await member.get(key, serializable=True, timeout=5.0)
            except Status:
                await trio.sleep(0.01)
