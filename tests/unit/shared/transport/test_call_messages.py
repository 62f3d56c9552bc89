"""Messages of streaming calls over real sockets: what arrives, in which order, and how a stream ends."""

from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.shared.errors import (
    Status,
)
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.http2_stream import StreamMessages
from raftd.shared.transport.stream import StreamEnded
from tests.unit.shared.service import (
    BIDIRECTIONAL,
    SERVER_STREAM,
    Bug,
    batch,
    hosting_and_calling,
    receive_into,
    received,
)


async def test_after_the_end_sending_fails_as_receiving_does() -> None:
    async with hosting_and_calling() as (_, channel):
        async with channel.stream(BIDIRECTIONAL) as stream:
            await stream.send(batch(b"refuse"))
            with pytest.raises(Status):
                await stream.receive_all()
            for _ in range(2):
                with pytest.raises(Status, match="lease not found"):
                    await stream.send(batch())
                with pytest.raises(Status, match="lease not found"):
                    stream.offer(batch())
        async with channel.stream(SERVER_STREAM, rpc_pb2.RangeRequest(limit=1)) as stream:
            assert len(await received(stream)) == 1
            with pytest.raises(StreamEnded):
                await stream.receive_all()


async def test_what_was_sent_before_a_failure_arrives_before_it() -> None:
    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:
        for term in range(10):
            await stream.send(batch(b"%d" % term))
        await stream.send(batch(b"refuse"))
        got: list[Any] = []
        with pytest.raises(Status):
            await receive_into(got, stream)
        assert [int(it.messages) for it in got] == list(range(10))


@pytest.mark.parametrize("size_bytes", [1, 100_000], ids=["one frame", "more than a window"])
async def test_messages_sent_together_arrive_one_by_one(size_bytes: int) -> None:
    together = [batch(b"%d" % number * size_bytes) for number in range(10)]
    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:
        await stream.send_all(together)
        got: list[Any] = []
        while len(got) < len(together):
            got += await stream.receive_all()
        assert got == together


@pytest.mark.parametrize(("last", "error"), [(b"refuse", Status), (b"", StreamEnded)])
async def test_messages_are_passed_to_a_function_until_the_end(last: bytes, error: type[Exception]) -> None:
    wishes = [b"%d" % number for number in range(5)]
    got: list[Any] = []
    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:
        for wish in (*wishes, last):
            await stream.send(batch(wish))
        stream.close_sending()
        with pytest.raises(error):
            await stream.pass_all(got.extend)
    assert [it.messages for it in got if it.messages] == wishes


async def test_what_that_function_raises_ends_the_wait() -> None:
    def take(messages: list[Any]) -> None:
        raise Bug

    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:
        await stream.send(batch(b"do"))
        with pytest.raises(Bug):
            await stream.pass_all(take)


async def test_what_that_function_leaves_goes_to_the_caller_before_what_comes_later() -> None:
    got: list[bytes] = []

    def take(messages: list[Any]) -> list[Any] | None:
        if any(message.messages == b"mine" for message in messages):
            return messages
        got.extend(message.messages for message in messages)
        return None

    async def take_until_the_end(stream: Any) -> None:
        while True:
            got.extend([message.messages for message in await stream.pass_all(take)])

    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:
        for wish in (b"0", b"mine", b"1", b"2"):
            await stream.send(batch(wish))
        stream.close_sending()
        with pytest.raises(StreamEnded):
            await take_until_the_end(stream)
    assert [it for it in got if it] == [b"0", b"mine", b"1", b"2"]


@pytest.mark.interpreted
async def test_what_a_cancelled_caller_has_not_taken_comes_first() -> None:
    messages = StreamMessages(bytes, bytes)
    messages.carry(Mock(), Mock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(messages.pass_all, list)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        messages.on_messages([b"1"], ended=False)
    messages.on_messages([b"2"], ended=False)
    assert [await messages.pass_all(list) for _ in range(2)] == [[b"1"], [b"2"]]
