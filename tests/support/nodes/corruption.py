"""Damages a member's data, and lets the leader look for that."""

from typing import Any

import trio

from raftd.shared.pb import rpc_pb2
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import Member, Members
from tests.support.waiting import BOUND_S


def damage(record: bytes) -> bytes | None:
    """Flip one bit, as a failing disk does."""
    return bytes([record[0], record[1] ^ 1]) + record[2:]


PUT = rpc_pb2.PutRequest(key=b"k", value=b"v")


async def compare(members: Members) -> None:
    """Compare all members: one that has just started may not be connected to the leader yet."""
    with trio.fail_after(BOUND_S):
        while not await (await members.leader()).server.duties.comparison.compare():
            pass


async def alarms(member: Member, **request: Any) -> set[int]:
    """The members whose alarms CORRUPT a call returns."""
    reply = await member.call(MAINTENANCE["Alarm"], rpc_pb2.AlarmRequest(**request))
    assert {it.alarm for it in reply.alarms} <= {rpc_pb2.CORRUPT}
    return {it.memberID for it in reply.alarms}
