"""Unary calls that need no task: answered by a callback, and ended by everything that ends other calls."""

import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.channel import Channel, connect
from tests.support.waiting import BOUND_S
from tests.unit.shared import service
from tests.unit.shared.service import KV, REFUSAL, UNARY, Bug, Host


class Starting(Host):
    """Its `start` does what the key says; its task answers with the value `handler`."""

    def __init__(self) -> None:
        super().__init__()
        self.taken: Call
        self.withdrawn = trio.Event()

    def services(self) -> list[Service]:
        return [Service(KV, {}, starts={"Put": self.start})]

    async def handle(self, request: rpc_pb2.PutRequest, call: Call) -> rpc_pb2.PutResponse:
        if request.key == b"spawn and hang":
            await self.act(b"hang", call)
        return reply(b"handler")

    def start(self, request: rpc_pb2.PutRequest, call: Call) -> None:
        self.taken = call
        call.withdraw = self.withdrawn.set
        self.started.set()
        match request.key:
            case b"wait first":
                call.spawn(trio.lowlevel.checkpoint, lambda _: call.finish(reply(b"then")))
            case b"bug after a wait":
                call.spawn(
                    trio.lowlevel.checkpoint, lambda _: self.start(rpc_pb2.PutRequest(key=b"bug"), call)
                )
            case b"refuse":
                call.finish(Status(*REFUSAL, Outcome.NOT_DONE))
            case b"bug":
                raise Bug("on purpose")
            case b"now":
                call.finish(reply(b"now"))
            case b"spawn" | b"spawn and hang":
                call.spawn(partial(self.handle, request, call))


def reply(value: bytes) -> rpc_pb2.PutResponse:
    response = rpc_pb2.PutResponse()
    response.prev_kv.value = value
    return response


@asynccontextmanager
async def starting(
    monkeypatch: pytest.MonkeyPatch, grace_s: float = 1.0
) -> AsyncIterator[tuple[Starting, Channel]]:
    monkeypatch.setattr(service, "Host", Starting)
    async with service.hosting(grace_s) as host, connect(host.address, isolated=True) as channel:
        assert isinstance(host, Starting)
        yield host, channel


async def put(channel: Channel, key: bytes, timeout: float | None = None) -> bytes:
    response = await channel.unary(UNARY, rpc_pb2.PutRequest(key=key), timeout=timeout)
    value: bytes = response.prev_kv.value
    return value


@pytest.mark.parametrize(
    ("key", "answer"), [(b"now", b"now"), (b"wait first", b"then"), (b"spawn", b"handler")]
)
async def test_a_call_is_answered_at_once_or_by_a_task(
    monkeypatch: pytest.MonkeyPatch, key: bytes, answer: bytes
) -> None:
    async with starting(monkeypatch) as (host, channel):
        assert await put(channel, key) == answer
        assert not host.withdrawn.is_set()


async def test_a_call_is_answered_once_and_later(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch) as (host, channel):
        answers: list[bytes] = []

        async def ask() -> None:
            answers.append(await put(channel, b"later"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await host.started.wait()
            host.taken.finish(reply(b"first"))
            host.taken.finish(reply(b"second"))
        assert answers == [b"first"]


async def test_an_answered_call_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """Garbage collections would cost as much as the calls, and each call would begin in cold memory."""
    kept: list[weakref.ref[Call]] = []

    def start(self: Starting, request: rpc_pb2.PutRequest, call: Call) -> None:
        kept.append(weakref.ref(call))
        call.withdraw = partial(call.finish, None)
        call.finish(reply(b"now"))

    monkeypatch.setattr(Starting, "start", start)
    async with starting(monkeypatch) as (_, channel):
        gc.disable()
        try:
            for _ in range(3):
                assert await put(channel, b"now") == b"now"
            assert [it() for it in kept] == [None] * 3
        finally:
            gc.enable()


async def test_a_refusal_travels_with_its_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch) as (_, channel):
        with pytest.raises(Status) as refused:
            await put(channel, b"refuse")
        assert (refused.value.code, refused.value.text, refused.value.known_outcome) == (
            *REFUSAL,
            Outcome.NOT_DONE,
        )


@pytest.mark.parametrize("key", [b"bug", b"bug after a wait"])
async def test_a_bug_ends_its_call_alone(monkeypatch: pytest.MonkeyPatch, key: bytes) -> None:
    async with starting(monkeypatch) as (host, channel):
        with pytest.raises(Status) as failed:
            await put(channel, key)
        assert failed.value.code == errors.INTERNAL
        assert [type(error) for _, error in host.failures] == [Bug]
        assert await put(channel, b"now") == b"now"


async def test_a_client_that_leaves_withdraws_its_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch) as (host, channel):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(put, channel, b"later")
            await host.started.wait()
            nursery.cancel_scope.cancel()
        await host.withdrawn.wait()
        host.taken.finish(reply(b"too late"))
        assert await put(channel, b"now") == b"now"


async def test_a_client_that_leaves_cancels_the_task_of_its_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with starting(monkeypatch) as (host, channel):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(put, channel, b"spawn and hang")
            await host.started.wait()
            while not host.calls:
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        await host.cancelled.wait()
        assert not host.withdrawn.is_set()


async def test_the_deadline_withdraws_a_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch) as (host, channel):
        with pytest.raises(Status) as late:
            await put(channel, b"later", timeout=0.2)
        assert late.value.code == errors.DEADLINE_EXCEEDED
        await host.withdrawn.wait()
        assert host.taken.deadline <= trio.current_time() + BOUND_S


async def test_a_stopping_server_lets_a_call_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch, grace_s=BOUND_S) as (host, channel):
        answers: list[bytes] = []

        async def ask() -> None:
            answers.append(await put(channel, b"later"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await host.started.wait()
            host.scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
            host.taken.finish(reply(b"just in time"))
        assert answers == [b"just in time"]
        await host.stopped.wait()


async def test_a_call_that_outlasts_the_grace_is_withdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(monkeypatch, grace_s=0.05) as (host, channel):

        async def ask() -> None:
            with pytest.raises(Status) as stopped:
                await put(channel, b"later")
            assert stopped.value.code == errors.UNAVAILABLE

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await host.started.wait()
            host.scope.cancel()
        await host.withdrawn.wait()
