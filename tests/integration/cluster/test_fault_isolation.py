"""A bug in any function that serves a call ends only that call, with INTERNAL and a log line. The bug is
injected into each function that the calls of all services run, in nodes and proxies."""

import importlib
import inspect
import pkgutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial, wraps
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest
import structlog
import trio
import trio.testing

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.stream import ends_its_call
from tests.support.nodes.every_call import CALLS, KV, WATCH, made, until_seen
from tests.support.nodes.serving import Process
from tests.support.waiting import BOUND_S, until

PACKAGES = {
    "raftd": (
        "raftd.serving.frontend",
        "raftd.services",
        "raftd.watch",
        "raftd.kv.requests.ranges",
        "raftd.kv.mvcc.range_scan",
        "raftd.kv.mvcc.events",
    ),
    "proxyd": (
        "raftd.serving.frontend",
        "proxyd.services",
        "proxyd.routing",
        "proxyd.watch",
    ),
}


class Fault(Exception):
    pass


SERVES_ALL = {
    # What these do is the same for all clients, and depends on no request.
    "raftd.watch.publisher.Publisher._on_applied",
    "raftd.watch.hub.Hub.next_catch_up",
    "raftd.watch.hub.Hub.on_catch_up_failed",
    "raftd.watch.hub.Hub.on_publish_failed",
    "raftd.services.keepalive_forwarding.KeepAliveForwarder._next_batch",
    "raftd.services.auth.authentication.Authenticator._on_applied",
    "proxyd.watch.upstream.Upstream.ask_progress",
    "proxyd.routing.keepalives._Renewal.settle",
    "proxyd.routing.keepalives._Renewal.is_wanted",
    # These catch what goes wrong in the functions that they call.
    "raftd.watch.event_buffer.EventBuffer.add",
    "raftd.watch.event_buffer.EventBuffer.keep_before",
    "raftd.serving.frontend.unary_writes.UnaryWrites._on_result",
    "raftd.serving.frontend.unary_writes.UnaryWrites._finish",
    "proxyd.routing.reads.Reads._on_answered",
    "raftd.services.unary.Unary._finish_read",
    "raftd.services.unary_gets.UnaryGets._finish",
    "raftd.services.unary_gets.UnaryGets._execute_serializable",
    "raftd.services.unary_gets.UnaryGets._end_round",
    "raftd.serving.frontend.unary_reads.ReadBatches._send_when_allowed",
    "raftd.serving.frontend.unary_reads.ReadBatches._send",
    # These clean up after a call. What one of them leaves behind stays.
    "raftd.serving.frontend.keepalive_stream.KeepAliveStream._on_ended",
    "proxyd.watch.shared_watches.SharedWatches.on_catch_up_ended",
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


def is_logged(point: Point, log: list[Any]) -> bool:
    told = [line for line in log if point.name in repr(line.get("exc_info"))]
    return any({"method", "task", "function"} & set(line) for line in told)


@pytest.mark.slow
@pytest.mark.injects_bugs
@pytest.mark.parametrize("program", ["raftd", "proxyd"])
async def test_a_bug_ends_only_one_call(
    tmp_path: Path, program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.shared.tasks.containment.FIRST_BACKOFF_S", 0.01)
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
                    # A background task logs once it has unwound, perhaps after the call has ended.
                    await until(partial(is_logged, point, log))
                point.is_armed = False
                await channel.unary(KV["Put"], put, timeout=BOUND_S)
                await until_seen(bystander, lambda reply: reply.events)
    assert ended_calls > 50
