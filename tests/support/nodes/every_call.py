"""One call of each kind that a server has, by name."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import trio
import trio.testing

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import election_pb2, lock_pb2, rpc_pb2, session_pb2, table_pb2
from raftd.shared.session.codec import encode_request, read_results_of, results_of
from raftd.shared.session.messages import Batch, Command, Kind, Read
from raftd.shared.transport.client.channel import Channel
from raftd.shared.transport.stream import MessageStream, StreamEnded
from tests.support.waiting import BOUND_S


def methods(module: Any, service: str) -> Mapping[str, Any]:
    found: Mapping[str, Any] = module.DESCRIPTOR.services_by_name[service].methods_by_name
    return found


KV, WATCH, LEASE = (methods(rpc_pb2, name) for name in ("KV", "Watch", "Lease"))
CLUSTER, MAINTENANCE = (methods(rpc_pb2, name) for name in ("Cluster", "Maintenance"))
LOCK, ELECTION = methods(lock_pb2, "Lock"), methods(election_pb2, "Election")
SESSION, TABLE = methods(session_pb2, "Session"), methods(table_pb2, "LeaderTable")
GET = rpc_pb2.RangeRequest(key=b"k")
PUT = rpc_pb2.PutRequest(key=b"k", value=b"v")
NUMBERS = count()
"""For names that no earlier call has used: it may have left a lock behind."""
WAITING: WeakKeyDictionary[MessageStream, list[Any]] = WeakKeyDictionary()
"""Replies that have arrived and were not looked at yet."""
ALL = {"key": b"\0", "range_end": b"\0"}


def unary(method: Any, request: Any) -> Callable[[Channel], Awaitable[None]]:
    async def call(channel: Channel) -> None:
        await channel.unary(method, request, timeout=BOUND_S)

    return call


async def follow(channel: Channel, method: Any, request: Any, *sent: Any, replies: int = 1) -> None:
    """Open a stream, send requests, and receive so many replies."""
    async with channel.stream(method, request) as stream:
        for message in sent:
            await stream.send(message)
        while replies > 0:
            replies -= len(await stream.receive_all())


async def watch(channel: Channel) -> None:
    """From the past, with previous values, then events as they come, progress, and the end."""
    async with channel.stream(WATCH["Watch"]) as stream:
        create = rpc_pb2.WatchCreateRequest(key=b"k", fragment=True)
        await stream.send(rpc_pb2.WatchRequest(create_request=create))
        await until_seen(stream, lambda reply: reply.created)  # from here on it sees each write
        create = rpc_pb2.WatchCreateRequest(key=b"k", start_revision=2, prev_kv=True)
        await stream.send(rpc_pb2.WatchRequest(create_request=create))
        await until_seen(stream, lambda reply: reply.watch_id == 1 and reply.events)
        await channel.unary(KV["Put"], PUT, timeout=BOUND_S)
        await until_seen(stream, lambda reply: reply.watch_id == 0 and reply.events)
        await stream.send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))
        await until_seen(stream, lambda reply: reply.watch_id == -1)
        await stream.send(rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=0)))
        await until_seen(stream, lambda reply: reply.canceled)


async def until_seen(stream: MessageStream, wanted: Callable[[Any], object]) -> None:
    """Receive one by one, so that nothing is dropped that comes after it."""
    while True:
        reply = await next_of(stream)
        if wanted(reply):
            return
        if reply.canceled:
            raise Status(errors.INTERNAL, reply.cancel_reason)


async def next_of(stream: MessageStream) -> Any:
    waiting = WAITING.setdefault(stream, [])
    if not waiting:
        waiting += await stream.receive_all()
    return waiting.pop(0)


async def session(channel: Channel) -> None:
    """A registration, a write, a transaction and reads."""
    get = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
    everything = rpc_pb2.RangeRequest(**ALL).SerializeToString()
    reads = [Read(1, get, False, 0, 0, 0), Read(2, everything, False, 0, 0, 0)]
    register = Batch.of(0, 0, [Command(int(Kind.REGISTER), 1, b"")])
    requests = encode_request(batches=[register]), encode_request(reads=reads)
    async with channel.stream(SESSION["Stream"]) as stream:
        for request in requests:
            await stream.send(request)
        answers = 0
        while answers < 1 + len(reads):  # in one message or in several
            for reply in await stream.receive_all():
                answers += len(results_of(reply)) + len(read_results_of(reply))


async def lock(channel: Channel) -> None:
    """Held by one, waited for by another one, and handed over."""
    name = b"l%d" % next(NUMBERS)
    held = await channel.unary(LOCK["Lock"], lock_pb2.LockRequest(name=name), timeout=BOUND_S)
    async with trio.open_nursery() as nursery:
        waiting = lock_pb2.LockRequest(name=name)
        nursery.start_soon(unary(LOCK["Lock"], waiting), channel)
        await trio.testing.wait_all_tasks_blocked()
        await unary(LOCK["Unlock"], lock_pb2.UnlockRequest(key=held.key))(channel)


async def election(channel: Channel) -> None:
    name = b"e%d" % next(NUMBERS)
    won = await channel.unary(ELECTION["Campaign"], election_pb2.CampaignRequest(name=name), timeout=BOUND_S)
    await follow(channel, ELECTION["Observe"], election_pb2.LeaderRequest(name=name))
    await unary(ELECTION["Leader"], election_pb2.LeaderRequest(name=name))(channel)
    await unary(ELECTION["Proclaim"], election_pb2.ProclaimRequest(leader=won.leader))(channel)
    await unary(ELECTION["Resign"], election_pb2.ResignRequest(leader=won.leader))(channel)


async def lease(channel: Channel) -> None:
    granted = await channel.unary(LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(TTL=60), timeout=BOUND_S)
    await follow(channel, LEASE["LeaseKeepAlive"], None, rpc_pb2.LeaseKeepAliveRequest(ID=granted.ID))
    await unary(LEASE["LeaseTimeToLive"], rpc_pb2.LeaseTimeToLiveRequest(ID=granted.ID, keys=True))(channel)
    await unary(LEASE["LeaseLeases"], rpc_pb2.LeaseLeasesRequest())(channel)
    await unary(LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=granted.ID))(channel)


async def downgrade(channel: Channel) -> None:
    """It is refused."""
    try:
        await unary(MAINTENANCE["Downgrade"], rpc_pb2.DowngradeRequest(version="3.5"))(channel)
    except Status as refused:
        if refused.code != errors.FAILED_PRECONDITION:
            raise


CALLS: Mapping[str, Callable[[Channel], Awaitable[None]]] = {
    "put": unary(KV["Put"], PUT),
    "get": unary(KV["Range"], GET),
    "get here": unary(KV["Range"], rpc_pb2.RangeRequest(key=b"k", serializable=True)),
    "range": unary(KV["Range"], rpc_pb2.RangeRequest(**ALL)),
    "sorted range": unary(KV["Range"], rpc_pb2.RangeRequest(**ALL, sort_target=rpc_pb2.RangeRequest.VALUE)),
    "txn": unary(KV["Txn"], rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=PUT)])),
    "reading txn": unary(KV["Txn"], rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=GET)])),
    "delete": unary(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"gone")),
    "watch": watch,
    "lease": lease,
    "lock": lock,
    "election": election,
    "members": unary(CLUSTER["MemberList"], rpc_pb2.MemberListRequest(linearizable=True)),
    "status": unary(MAINTENANCE["Status"], rpc_pb2.StatusRequest()),
    "alarm": unary(MAINTENANCE["Alarm"], rpc_pb2.AlarmRequest()),
    "hash": unary(MAINTENANCE["Hash"], rpc_pb2.HashRequest()),
    "hashkv": unary(MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest()),
    "downgrade": downgrade,
    "snapshot": partial(follow, method=MAINTENANCE["Snapshot"], request=rpc_pb2.SnapshotRequest()),
    "session": session,
    "leader table": partial(follow, method=TABLE["Watch"], request=table_pb2.WatchTableRequest()),
    "counters": unary(TABLE["Counters"], table_pb2.CountersRequest()),
    "report": unary(TABLE["Report"], table_pb2.ReportRequest()),
}


async def made(call: Callable[[Channel], Awaitable[None]], channel: Channel) -> Status | None:
    """Make a call, and return how it failed."""
    try:
        with trio.fail_after(BOUND_S):
            await call(channel)
    except Exception as error:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, StreamEnded):
            return Status(errors.INTERNAL, "ended")
        if isinstance(error, trio.TooSlowError):
            return Status(errors.DEADLINE_EXCEEDED, "STUCK")
        if not isinstance(error, Status):
            raise
        return error
    return None
