"""Answers that a session stream's client does not read: how many the proxy buffers, and for how long."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from proxyd import config
from raftd.serving.admission import unsent
from raftd.serving.frontend import session_replies as replies
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import RangeRequest
from raftd.shared.session.codec import encode_request
from raftd.shared.session.limits import PipelineLimits
from raftd.shared.session.messages import Read
from raftd.shared.transport.options import STREAM_MESSAGES
from tests.support.streams import limit_unsent
from tests.support.waiting import until
from tests.unit.proxyd.relay_client import FakeClient


@pytest.fixture(autouse=True)
def one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each answer is a message of its own."""
    monkeypatch.setattr(replies, "SERVER_LIMITS", PipelineLimits(message_operations_max=1))
    monkeypatch.setattr(config, "MAX_READS_TOGETHER", 1)


def limit_each(monkeypatch, size_bytes):
    monkeypatch.setattr("raftd.serving.frontend.session_replies.BACKLOG_BYTES_MAX", size_bytes)


async def test_replies_are_not_kept_for_a_client_that_reads_none(
    autojump_clock, setting, monkeypatch
) -> None:
    """Hazard 93: the results are dropped, and the reads are repeated as the client has capacity."""
    size, many = 1000, 4 * STREAM_MESSAGES
    limit_each(monkeypatch, 10 * size)
    setting.cluster.value = bytes(size)
    client = FakeClient(setting, receives=False)
    request = RangeRequest(key=b"k").SerializeToString()
    await client.stream.send(
        encode_request(reads=[Read(id=number, request=request) for number in range(many)])
    )
    asked = [node.reads for node in setting.cluster.nodes.values()]
    await until(lambda: sum(map(len, asked)) > many)
    await wait_all_tasks_blocked()
    (stream,) = setting.proxy.anonymous.relay._streams
    assert stream._replies.backlog.size_bytes < 12 * (size + 200)
    assert await setting.get(b"k"), "other clients are served"
    client.receives.set()
    await until(lambda: len(client.reads) == many)
    assert sorted(result.id for result in client.reads) == list(range(many))
    assert sum(map(len, asked)) <= 2 * many
    await until(lambda: not stream._in_flight())
    assert not stream._reader.held


async def test_what_was_dropped_does_not_wait_for_other_reads(autojump_clock, setting, monkeypatch) -> None:
    limit_each(monkeypatch, 1000)
    client = FakeClient(setting, receives=False)
    request = RangeRequest(key=b"k").SerializeToString()
    slow = [Read(id=number, request=request) for number in range(2)]
    for node in setting.cluster.nodes.values():
        node.deaf = True
    await client.stream.send(encode_request(reads=slow))
    await wait_all_tasks_blocked()
    for node in setting.cluster.nodes.values():
        node.deaf = False
    many = 2 * STREAM_MESSAGES
    await client.stream.send(encode_request(reads=[Read(id=9 + n, request=request) for n in range(many)]))
    await wait_all_tasks_blocked()
    client.receives.set()
    await until(lambda: len(client.reads) >= many)
    assert {result.code for result in client.reads[:many]} == {errors.OK}


@pytest.mark.slow
async def test_the_unread_replies_of_all_clients_are_bounded(autojump_clock, setting, monkeypatch) -> None:
    """Hazard 93. Clients that do read their results are served meanwhile."""
    size, clients = 1000, 8
    limit_each(monkeypatch, 10 * size)
    limit_unsent(monkeypatch, 20 * size)
    monkeypatch.setattr(unsent, "SMALL_BYTES", 1)
    setting.cluster.value = bytes(size)
    many = 2 * STREAM_MESSAGES
    request = RangeRequest(key=b"k").SerializeToString()
    stalled = [FakeClient(setting, receives=False, peer=f"ipv4:10.0.0.{it}:1") for it in range(clients)]
    for client in stalled:
        await client.stream.send(encode_request(reads=[Read(id=n, request=request) for n in range(many)]))
        await wait_all_tasks_blocked()
    assert setting.proxy.admission.unsent.total_bytes < (24 + clients) * (size + 200)
    taking = FakeClient(setting)
    await taking.stream.send(encode_request(reads=[Read(id=n, request=request) for n in range(many)]))
    await until(lambda: len(taking.reads) == many)
    assert {result.code for result in taking.reads} == {errors.OK}
    for client in stalled:
        client.handler.scope.cancel()
        await client.handler.done.wait()
    assert setting.proxy.admission.unsent.total_bytes == 0


async def test_what_is_held_past_its_deadline_says_so(autojump_clock, setting, monkeypatch) -> None:
    limit_each(monkeypatch, 10)
    client = FakeClient(setting, receives=False)
    request = RangeRequest(key=b"k").SerializeToString()
    many = 2 * STREAM_MESSAGES
    reads = [Read(id=number, request=request, remaining_ms=1000) for number in range(many)]
    await client.stream.send(encode_request(reads=reads))
    await trio.sleep(2)
    client.receives.set()
    await until(lambda: len(client.reads) == many)
    late = [result for result in client.reads if result.code]
    assert late
    assert {(result.code, result.text) for result in late} == {errors.TIMEOUT}
