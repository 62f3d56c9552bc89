"""`LocalStream`: a client and a handler in one process."""

import pytest
import structlog
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.serving.transport.local_stream import LocalStream
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.transport.method import Method
from raftd.shared.transport.options import STREAM_BYTES


async def opened(nursery, handler):
    stream = await LocalStream(Method.unknown("/test"), handler, nursery).__aenter__()
    await wait_all_tasks_blocked()
    return stream


async def test_a_response_never_reenters_the_sender(nursery):
    served, replies = [], []

    async def echo(call):
        await call.pass_all(lambda requests: (served.extend(requests), call.offer(requests[0]), None)[-1])

    stream = await opened(nursery, echo)
    nursery.start_soon(stream.pass_all, replies.extend)
    await wait_all_tasks_blocked()
    stream.offer(b"1")
    stream.offer(b"2")
    assert (served, replies) == ([b"1", b"2"], [])
    await wait_all_tasks_blocked()
    assert replies == [b"1", b"2"]
    await stream.__aexit__()
    nursery.cancel_scope.cancel()


async def test_a_handler_that_does_not_read_applies_backpressure(nursery):
    may_read = trio.Event()

    async def slow(call):
        await may_read.wait()
        while True:
            await call.receive_all()

    stream = await opened(nursery, slow)
    assert stream.offer(bytes(STREAM_BYTES))
    assert not stream.offer(b"more")
    may_read.set()
    await stream.send(b"more")
    await stream.__aexit__()


async def test_a_bug_in_the_handler_is_logged_and_ends_the_stream(nursery):
    async def broken(call):
        raise ZeroDivisionError

    with structlog.testing.capture_logs() as log:
        stream = await opened(nursery, broken)
    with pytest.raises(Status) as raised:
        await stream.receive_all()
    assert raised.value.code == errors.INTERNAL
    assert [type(it["exc_info"]) for it in log] == [ZeroDivisionError]
