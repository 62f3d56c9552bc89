"""`LocalStream`: a client and a handler in one process."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.transport.local_stream import LocalStream
from raftd.shared.transport.options import STREAM_BYTES
from raftd.shared.transport.service import Method


async def opened(nursery, handler, failures=None):
    stream = LocalStream(Method.unknown("/test"), lambda path, error: failures.append(error))
    nursery.start_soon(stream.serve, handler)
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
    stream.close()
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
    stream.close()


async def test_a_bug_in_the_handler_is_logged_and_ends_the_stream(nursery):
    async def broken(call):
        raise ZeroDivisionError

    failures = []
    stream = await opened(nursery, broken, failures)
    with pytest.raises(Status) as raised:
        await stream.receive_all()
    assert raised.value.code == errors.INTERNAL
    assert [type(it) for it in failures] == [ZeroDivisionError]
