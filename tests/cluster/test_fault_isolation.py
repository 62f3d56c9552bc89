"""A bug in any function that serves a call ends only that call, with INTERNAL and a log line. The bug is
injected into each function that the calls of all services run, in nodes and proxies."""

import importlib
import inspect
import pkgutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial, wraps
from itertools import count
from pathlib import Path
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import pytest
import structlog
import trio
import trio.testing

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import election_pb2, lock_pb2, rpc_pb2, session_pb2, table_pb2
from raftd.shared.process.daemon import Daemon
from raftd.shared.process.ports import PortGuard
from raftd.shared.session.messages import (
    Batch,
    Command,
    Kind,
    Read,
    encode_request,
    read_results_of,
    results_of,
)
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.stream import MessageStream, StreamEnded, ends_its_call
from tests.support.nodes.serving import Process
from tests.support.waiting import BOUND_S

PACKAGES = {
    "raftd": (
        "raftd.shared.frontend",
        "raftd.services",
        "raftd.watch",
        "raftd.kv.requests.ranges",
        "raftd.kv.mvcc.range_scan",
        "raftd.kv.mvcc.events",
    ),
    "proxyd": (
        "raftd.shared.frontend",
        "proxyd.services",
        "proxyd.routing",
        "proxyd.watch",
    ),
}


class Fault(Exception):
    pass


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

SERVES_ALL = {
    # What these do is the same for all clients, and depends on no request.
    "raftd.watch.publisher.Publisher._entry_applied",
    "raftd.watch.hub.Hub.next_catch_up",
    "raftd.watch.hub.Hub.catch_up_failed",
    "raftd.watch.hub.Hub.publish_failed",
    "raftd.services.keepalive_forwarding.KeepAliveForwarder._next_batch",
    "raftd.services.auth.authentication.Authenticator._applied",
    "proxyd.watch.upstream.Upstream.ask_progress",
    "proxyd.routing.keepalives._Renewal.settle",
    "proxyd.routing.keepalives._Waiter.answered",
    # These catch what goes wrong in the functions that they call.
    "raftd.watch.event_buffer.EventBuffer.add",
    "raftd.watch.event_buffer.EventBuffer.keep_before",
    "raftd.shared.frontend.unary_writes.UnaryWrites._finish",
    "proxyd.routing.reads.Reads._answered",
    "raftd.services.unary.Unary._finish_read",
    "raftd.services.unary_gets.UnaryGets._finish",
    "raftd.services.unary_gets.UnaryGets._execute_serializable",
    "raftd.services.unary_gets.UnaryGets._end_round",
    "raftd.shared.frontend.unary_reads.ReadBatches._release",
    "raftd.shared.frontend.unary_reads.ReadBatches._send",
    # These clean up after a call. What one of them leaves behind stays.
    "proxyd.watch.shared_watches.SharedWatches.catch_up_ended",
    "proxyd.watch.shared_watches.SharedWatches.detach",
    "proxyd.watch.shared_watches.SharedWatches.leave",
    "proxyd.watch.shared_watches.SharedWatches._drop",
    "proxyd.watch.shared_watches.SharedWatches._drop_if_unwanted",
    "proxyd.watch.feed.Feed.leave",
    "proxyd.watch.stream.WatchStream._end",
    "proxyd.watch.upstream.Upstream.remove",
}


class Point:
    """A function that can be made to fail once. `calls` are those that pass it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.calls: list[str] = []
        self.is_armed = False

    def passed(self, present: str) -> None:
        if present and present not in self.calls:
            self.calls.append(present)
        if self.is_armed:
            self.is_armed = False
            raise Fault(self.name)


class Faults:
    """All functions of the packages, each with a point at its beginning."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self.present = ""
        """The call that is being made."""

    def faulty(self, function: Any, name: str) -> Any:
        inner = getattr(function, "__wrapped__", None)
        if inner is not None and function.__code__ is ends_its_call(inner).__code__:
            return ends_its_call(self.faulty(inner, name))
        point = Point(name)
        self.points.append(point)
        if inspect.iscoroutinefunction(function):

            @wraps(function)
            async def failing(*args: Any, **kwargs: Any) -> Any:
                point.passed(self.present)
                return await function(*args, **kwargs)

            return failing

        @wraps(function)
        def failing_now(*args: Any, **kwargs: Any) -> Any:
            point.passed(self.present)
            return function(*args, **kwargs)

        return failing_now


def modules(name: str) -> Iterator[Any]:
    module = importlib.import_module(name)
    yield module
    for each in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
        yield importlib.import_module(each.name)


@contextmanager
def faults_in(packages: tuple[str, ...]) -> Iterator[Faults]:
    with pytest.MonkeyPatch.context() as patch:
        faults = Faults()
        for package in packages:
            for module in modules(package):
                for kind in vars(module).copy().values():
                    if not inspect.isclass(kind) or kind.__module__ != module.__name__:
                        continue
                    for name, function in vars(kind).copy().items():
                        if isinstance(function, FunctionType) and not name.startswith("__"):
                            where = f"{module.__name__}.{kind.__name__}.{name}"
                            patch.setattr(kind, name, faults.faulty(function, where))
        yield faults


@asynccontextmanager
async def serving(directory: Path, program: str) -> AsyncIterator[Channel]:
    """Yield a connection to a node, or to a proxy in front of it."""
    ports = PortGuard()
    client, peer = (f"http://127.0.0.1:{ports.take_free()}" for _ in range(2))
    flags = ["--name", "n1", "--data-dir", str(directory / "n1"), "--initial-cluster", f"n1={peer}"]
    flags += ["--listen-client-urls", client, "--listen-peer-urls", peer]
    node, proxy = Process(), Daemon({})
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(raftd.run, load(NodeConfiguration, "raftd", "0", "", flags, {}), node)
            with trio.fail_after(BOUND_S):
                await node.is_ready.wait()
            address = client.removeprefix("http://")
            if program == "proxyd":
                flags = ["--endpoints", client, "--listen-addr", "127.0.0.1:0"]
                configuration = load(ProxyConfiguration, "proxyd", "0", "", flags, {})
                address = f"127.0.0.1:{await nursery.start(proxyd.run, configuration, proxy)}"
            async with connect(address, isolated=True) as channel:
                yield channel
            proxy.shutdown_requested.set()
            node.shutdown_requested.set()
    finally:
        ports.close()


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


@pytest.mark.slow
@pytest.mark.parametrize("program", ["raftd", "proxyd"])
async def test_a_bug_ends_only_one_call(
    tmp_path: Path, program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.shared.process.supervisor.CHECK_S", 0.01)
    monkeypatch.setattr("proxyd.config.CALLS_PER_SAMPLE", 1)
    put = rpc_pb2.PutRequest(key=b"other")
    ended_calls = 0
    with faults_in(PACKAGES[program]) as faults, structlog.testing.capture_logs() as log:
        async with serving(tmp_path, program) as channel, channel.stream(WATCH["Watch"]) as bystander:
            create = rpc_pb2.WatchCreateRequest(key=put.key)
            await bystander.send(rpc_pb2.WatchRequest(create_request=create))
            await until_seen(bystander, lambda reply: reply.created)
            for name, call in CALLS.items():
                faults.present = name
                assert await made(call, channel) is None, name
            faults.present = ""
            for point in [it for it in faults.points if it.calls and it.name not in SERVES_ALL]:
                log.clear()
                point.is_armed = True
                failed = await made(CALLS[point.calls[0]], channel)
                if not point.is_armed:
                    assert failed is None or "unexpected Fault" in failed.text, point.name
                    ended_calls += failed is not None
                    told = [it for it in log if point.name in repr(it.get("exc_info"))]
                    assert any({"method", "task", "function"} & set(line) for line in told), (point.name, log)
                point.is_armed = False
                await channel.unary(KV["Put"], put, timeout=BOUND_S)
                await until_seen(bystander, lambda reply: reply.events)
    assert ended_calls > 50
