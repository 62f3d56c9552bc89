"""A member's disk space, and its alarm."""

from typing import Any

from raftd.shared import errors
from raftd.shared.limits import MIB
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.store import Space
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import Member

Alarm = rpc_pb2.AlarmRequest
NO_SPACE = (*errors.NO_SPACE, Outcome.NOT_DONE)


def txn(*operations: rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest) -> Any:
    """Without conditions, so that all of it is done."""
    request = rpc_pb2.TxnRequest()
    for operation in operations:
        match operation:
            case rpc_pb2.PutRequest():
                request.success.add(request_put=operation)
            case rpc_pb2.DeleteRangeRequest():
                request.success.add(request_delete_range=operation)
            case _:
                request.success.add(request_txn=operation)
    return request


def mib(used: int, free: int, size: int = 0) -> Space:
    return Space(used * MIB, max(size, used) * MIB, free * MIB)


async def alarms(member: Member, **request: Any) -> list[int]:
    """The members whose alarms a call returns."""
    reply = await member.call(MAINTENANCE["Alarm"], Alarm(**request))
    assert {it.alarm for it in reply.alarms} <= {rpc_pb2.NOSPACE}
    return [it.memberID for it in reply.alarms]


def size(member: Member) -> int:
    return (member.configuration.directory / "data.mdb").stat().st_size
