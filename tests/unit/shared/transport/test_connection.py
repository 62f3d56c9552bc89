"""Connecting and reconnecting, servers that stop despite stalled clients, and quiet exits."""

import gc
import math
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from google.protobuf.descriptor import MethodDescriptor

from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.http2.frames import PREFACE
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.client.channel import Server, connect
from raftd.shared.transport.options import LINK_OPTIONS
from tests.support.waiting import BOUND_S, until
from tests.unit.shared.service import BIDIRECTIONAL, UNARY, Host, batch, call, hosting

ROOT = Path(__file__).parents[4]
EMPTY_SETTINGS = b"\0\0\0\x04\0\0\0\0\0"


async def serve_on(address: str, nursery: trio.Nursery) -> None:
    async def run(task_status: Any) -> None:
        await serve([address], Host().services(), task_status=task_status)

    await nursery.start(run)


async def test_a_channel_connects_again_by_itself() -> None:
    async with hosting() as host, connect(host.address, options=LINK_OPTIONS, isolated=True) as channel:
        await call(channel, UNARY, b"do")
        host.scope.cancel()
        await host.stopped.wait()
        with pytest.raises(Status) as failure:
            await call(channel, UNARY, b"do")
        assert failure.value.code == UNAVAILABLE
        async with trio.open_nursery() as nursery:
            await serve_on(host.address, nursery)
            await channel.unary(UNARY, rpc_pb2.PutRequest(key=b"do"), wait_for_ready=True)
            await channel.ready()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", [UNARY, BIDIRECTIONAL], ids=["unary", "stream"])
async def test_a_failed_call_is_not_kept(method: MethodDescriptor) -> None:
    """While a call exists, its channel keeps reconnecting ten times a second, even if closed. A call to a
    dead server must therefore be freed without the garbage collector."""
    async with hosting() as host:
        pass
    gc.collect()
    gc.disable()
    try:
        for _ in range(3):
            with pytest.raises(Status):
                async with connect(host.address, isolated=True) as channel:
                    await call(channel, method, b"do")
        assert not [kept for kept in gc.get_objects() if type(kept).__name__ == "_AioCall"]
    finally:
        gc.enable()


async def test_a_call_may_wait_for_its_server() -> None:
    async with hosting() as host:
        pass
    async with connect(host.address, isolated=True) as channel, trio.open_nursery() as nursery:
        with trio.fail_after(BOUND_S):

            async def run() -> None:
                await channel.unary(UNARY, rpc_pb2.PutRequest(key=b"do"), wait_for_ready=True)
                async with channel.stream(BIDIRECTIONAL, wait_for_ready=True) as stream:
                    await stream.send(batch())
                    await stream.receive_all()
                nursery.cancel_scope.cancel()

            nursery.start_soon(run)
            with pytest.raises(Status):
                await channel.unary(UNARY, rpc_pb2.PutRequest(key=b"do"))
            await serve_on(host.address, nursery)


@pytest.mark.parametrize("isolated", [True, False])
async def test_an_isolated_channel_has_a_connection_of_its_own(isolated: bool) -> None:
    async with (
        hosting() as host,
        connect(host.address, isolated=isolated) as one,
        connect(host.address, isolated=isolated) as other,
    ):
        await call(one, UNARY, b"do")
        await call(other, UNARY, b"do")
        assert len({it.peer for it in host.calls}) == (2 if isolated else 1)


async def test_calls_that_come_together_share_a_failed_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """One after the other they would all wait for a server that does not answer."""
    monkeypatch.setattr("raftd.shared.transport.client.channel.CONNECT_S", 0.1)
    silent = trio.socket.socket()
    with silent:
        await silent.bind(("127.0.0.1", 0))
        silent.listen()
        accepted = 0

        async def accept() -> None:
            nonlocal accepted
            with ExitStack() as kept:
                while True:
                    kept.enter_context((await silent.accept())[0])
                    accepted += 1

        async def fail() -> None:
            with pytest.raises(Status):
                await call(channel, UNARY, b"do")

        async with connect(f"127.0.0.1:{silent.getsockname()[1]}", isolated=True) as channel:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(accept)
                async with trio.open_nursery() as calls:
                    for _ in range(20):
                        calls.start_soon(fail)
                nursery.cancel_scope.cancel()
        assert accepted == 1


async def test_a_client_that_does_not_read_cannot_keep_a_server_from_stopping() -> None:
    async with hosting(grace_s=0.1) as host, connect(host.address, isolated=True) as channel:
        large = batch(b"x" * 64 * 1024)
        async with channel.stream(BIDIRECTIONAL) as stream:
            while stream.offer(large) or not host.calls:
                await trio.lowlevel.checkpoint()
            host.scope.cancel()
            await host.stopped.wait()


async def test_a_client_that_says_nothing_cannot_keep_a_server_from_stopping(monkeypatch) -> None:
    """Browsers connect before they have anything to ask."""
    monkeypatch.setattr("raftd.serving.transport.grpc_server.SLOW_INTERVAL_S", math.inf)
    async with hosting() as host, await trio.open_tcp_stream("127.0.0.1", host.port) as silent:
        async with connect(host.address, isolated=True) as channel:
            await call(channel, UNARY, b"do")  # so the first connection has been accepted, too
        host.scope.cancel()
        await host.stopped.wait()
        assert await silent.receive_some() == b""


@pytest.mark.parametrize("turns", range(12))
@pytest.mark.slow
async def test_a_client_that_first_speaks_during_a_shutdown_is_disconnected(turns) -> None:
    """A proxy restarts within its process, where a forgotten connection would refuse all calls forever."""
    async with hosting() as host, await trio.open_tcp_stream("127.0.0.1", host.port) as late:
        async with connect(host.address, isolated=True) as channel, trio.open_nursery() as nursery:
            nursery.start_soon(call, channel, UNARY, b"wait")
            await host.started.wait()
            host.scope.cancel()
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            with suppress(trio.BrokenResourceError):
                await late.send_all(PREFACE + EMPTY_SETTINGS)
            await trio.testing.wait_all_tasks_blocked()
            host.release.set()
        with suppress(trio.BrokenResourceError):
            while await late.receive_some():
                pass


async def test_a_cancelled_start_leaves_no_server_behind() -> None:
    async with hosting() as host:
        pass
    for passes in range(20):
        with trio.fail_after(BOUND_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve, [host.address], list[Service]())
                for _ in range(passes):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            await serve_on(host.address, nursery)
            nursery.cancel_scope.cancel()


LEAVING = """
import signal, sys, trio
from raftd.shared.transport.client.channel import connect
from raftd.serving.transport.grpc_server import serve
from raftd.shared.transport.client.connection import DialedConnection
from tests.unit.shared.service import BIDIRECTIONAL, UNARY, Host, batch, call

take = DialedConnection._process

def interrupted(connection, data):
    DialedConnection._process = take
    signal.raise_signal(signal.SIGINT)
    take(connection, data)

async def main(how):
    host = Host()
    async with trio.open_nursery() as nursery:
        [port] = await nursery.start(serve, ["127.0.0.1:0"], host.services())
        async with connect(f"127.0.0.1:{port}") as channel, channel.stream(BIDIRECTIONAL) as stream:
            await stream.send(batch(b"hang"))
            await host.started.wait()
            print("open", flush=True)
            if how == "exit":
                sys.exit(5)
            if how == "turn":
                DialedConnection._process = interrupted
                await call(channel, UNARY, b"do")
            if how in ("wait", "turn"):
                await trio.sleep_forever()
        nursery.cancel_scope.cancel()

status = 0
try:
    trio.run(main, sys.argv[1])
except* KeyboardInterrupt:
    status = 6
except* SystemExit:
    status = 5
sys.exit(status)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("how", "status"), [("end", 0), ("exit", 5), ("wait", 6), ("turn", 6)])
def test_a_process_leaves_quietly_whatever_is_open(how: str, status: int) -> None:
    """`turn`: Ctrl-C comes just when a connection takes what has arrived."""
    process = subprocess.Popen(
        [sys.executable, "-X", "dev", "-W", "error", "-c", LEAVING, how],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        if how == "wait":
            process.send_signal(signal.SIGINT)
        _, complaints = process.communicate(timeout=BOUND_S)
        assert (process.returncode, complaints) == (status, "")
    finally:
        process.kill()
        process.communicate()


UNFINISHED = """
import trio
from raftd.shared.transport.client.channel import connect
from raftd.serving.transport.grpc_server import serve
from tests.unit.shared.service import BIDIRECTIONAL, Host, batch

contexts = []

async def main():
    host = Host()
    async with trio.open_nursery() as nursery:
        [port] = await nursery.start(serve, ["127.0.0.1:0"], host.services())
        contexts.append(connect(f"127.0.0.1:{port}"))
        channel = await contexts[0].__aenter__()
        contexts.append(channel.stream(BIDIRECTIONAL))
        stream = await contexts[1].__aenter__()
        await stream.send(batch(b"hang"))
        await host.started.wait()
        nursery.cancel_scope.cancel()

trio.run(main)
"""


def test_a_program_ends_although_a_connection_was_never_left() -> None:
    """Ctrl-C between a context's entry and its block skips the exit. Trio then closes the connection, but
    only after it has ended its system tasks, of which grpc's loop is one."""
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", UNFINISHED],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


async def test_a_call_on_a_channel_that_was_closed() -> None:
    """A caller that still holds the channel learns that the call was not sent, and may make it elsewhere."""
    async with hosting() as host:
        async with connect(host.address, isolated=True) as channel:
            await call(channel, UNARY, b"do")
        for method in (UNARY, BIDIRECTIONAL):
            with pytest.raises(Status) as failure:
                await call(channel, method, b"do")
            assert (failure.value.code, failure.value.known_outcome) == (UNAVAILABLE, Outcome.NOT_DONE)


@pytest.mark.parametrize("wait_for_ready", [False, True])
async def test_a_channel_that_is_closed_while_it_connects_keeps_no_connection(monkeypatch, wait_for_ready):
    made, proceed, open_connection = [], trio.Event(), Server._open

    async def open_slowly(*arguments):
        made.append(await open_connection(*arguments))
        await proceed.wait()
        return made[-1]

    async def expect_refusal(channel):
        with pytest.raises(Status, match="the channel was closed") as refused:
            await channel.unary(UNARY, rpc_pb2.PutRequest(key=b"do"), wait_for_ready=wait_for_ready)
        assert refused.value.known_outcome == Outcome.NOT_DONE

    monkeypatch.setattr(Server, "_open", open_slowly)
    async with hosting() as host, trio.open_nursery() as nursery:
        async with connect(host.address, isolated=True) as channel:
            nursery.start_soon(expect_refusal, channel)
            await until(lambda: made)
        proceed.set()
    assert [connection._socket.is_closed for connection in made] == [True]
