"""Leases through the proxy: grants exactly once, keepalives on one stream to the current leader."""

import math
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd.serving.transport.local_calls import AwaitedCall
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.http2.flow_control import Stream, detached_stream
from raftd.shared.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
)
from raftd.shared.session.messages import Kind
from raftd.shared.transport.options import STREAM_BYTES
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting, caller, handler_of


def handler(setting, name):
    _, found = setting.proxy.anonymous.lease.service().methods[name]
    return handler_of(found)


def call(timeout_s: float = math.inf) -> Any:
    return caller(trio.current_time() + timeout_s)


class KeepAliveClient:
    """The client of one stream, and its connection."""

    def __init__(self, setting: Setting, timeout_s: float = math.inf) -> None:
        self.received: list[LeaseKeepAliveResponse] = []
        self.unsent_bytes = 0
        self.call = AwaitedCall(*setting.proxy.anonymous.lease.service().methods["LeaseKeepAlive"], (), "")
        self.call.deadline = trio.current_time() + timeout_s
        self.call.carry(self, detached_stream())
        self.handler = setting.start(self.call.result)

    def send_messages(self, stream: Stream, messages: list[bytes]) -> None:
        self.received += map(LeaseKeepAliveResponse.FromString, messages)

    def on_taken(self, stream: Stream, size: int) -> None:
        pass

    async def ask(self, *leases: int) -> None:
        self.call.on_messages(
            [LeaseKeepAliveRequest(ID=lease).SerializeToString() for lease in leases], False
        )

    async def until_answered(self, count: int) -> list[tuple[int, int]]:
        await until(lambda: len(self.received) >= count)
        return [(response.ID, response.TTL) for response in self.received]


async def test_grant_and_revoke_are_commands_of_a_session(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 87: a grant whose reply was lost is not made twice."""
    grant = LeaseGrantRequest(TTL=10).SerializeToString()
    await handler(setting, "LeaseGrant")(grant, call())
    setting.cluster.nodes[1].forgets_replies = True
    revoke = setting.start(
        handler(setting, "LeaseRevoke"), LeaseRevokeRequest(ID=7).SerializeToString(), call()
    )
    await until(lambda: len(setting.cluster.executed) == 2)
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2, told=(2, 3))
    await revoke.wait()
    assert len(setting.cluster.executed) == 2
    kinds = [
        command.kind
        for node in setting.cluster.nodes.values()
        for batch in node.batches
        for command in batch.commands
    ]
    assert kinds == [Kind.REGISTER, Kind.LEASE_GRANT, Kind.LEASE_REVOKE, Kind.LEASE_REVOKE]


async def test_a_revocation_binds_later_serializable_reads(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 40: its client sees no key that it has taken away."""
    request = LeaseRevokeRequest(ID=7).SerializeToString()
    revoked = LeaseRevokeResponse.FromString(await handler(setting, "LeaseRevoke")(request, call()))
    reply = await setting.get(b"k", serializable=True)
    assert setting.cluster.nodes[reply.header.member_id].reads[-1].min_revision == revoked.header.revision > 1


async def test_keepalives_of_all_clients_share_one_stream(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.leases = {number: number + 100 for number in range(1, 50)}
    setting.cluster.nodes[1].answers_after_s = 0.001  # all have asked before the first answer
    clients = [KeepAliveClient(setting) for _ in range(5)]
    for number, client in enumerate(clients):
        await client.ask(number + 1, number + 11, 999)
    for number, client in enumerate(clients):
        assert await client.until_answered(3) == [
            (number + 1, number + 101),
            (number + 11, number + 111),
            (999, 0),
        ]
    assert setting.cluster.nodes[1].keep_alives.count(999) <= 2
    assert not setting.cluster.nodes[2].keep_alives


async def test_keepalives_continue_at_the_next_leader(autojump_clock: MockClock, setting: Setting) -> None:
    setting.cluster.leases = {1: 10, 2: 20}
    client = KeepAliveClient(setting)
    await client.ask(1)
    await client.until_answered(1)
    setting.cluster.nodes[1].deaf = True
    await client.ask(1, 2)
    await trio.sleep(0.2)
    again = KeepAliveClient(setting)
    await again.ask(1)
    await wait_all_tasks_blocked()
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(3, term=2, told=(2, 3))
    assert await client.until_answered(3) == [(1, 10), (1, 10), (2, 20)]
    assert await again.until_answered(1) == [(1, 10)]
    assert client.received[-1].header.member_id == 3


async def test_keepalives_move_away_from_an_unresponsive_former_leader(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.leases = {1: 10}
    client = KeepAliveClient(setting)
    setting.cluster.nodes[1].deaf = True
    await client.ask(1)
    await trio.sleep(0.2)
    setting.cluster.elect(2, term=2)
    assert await client.until_answered(1) == [(1, 10)]


async def test_unanswered_keepalives_end_the_stream(autojump_clock: MockClock, setting: Setting) -> None:
    for node in setting.cluster.nodes.values():
        node.kill()
    client = KeepAliveClient(setting)
    await client.ask(1)
    with pytest.raises(Status) as raised:
        await client.handler.wait()
    assert (raised.value.code, raised.value.text) == errors.NO_LEADER
    assert client.handler.took_s <= limits.REQUEST_TIMEOUT_S + 1
    # Those who asked have given up, and so it is not asked any more.
    setting.cluster.nodes[2].up = setting.cluster.nodes[3].up = True
    setting.cluster.elect(2, term=2)
    await trio.sleep(1)
    assert setting.cluster.nodes[2].keep_alives == []


async def test_the_end_of_requests_ends_the_stream(autojump_clock: MockClock, setting: Setting) -> None:
    setting.cluster.leases = {1: 10}
    client = KeepAliveClient(setting)
    await client.ask(1)
    client.call.on_messages([], True)
    await client.handler.wait()
    assert await client.until_answered(1) == [(1, 10)]


async def test_an_idle_stream_ends_at_its_deadline_and_no_earlier(autojump_clock, setting):
    setting.cluster.leases = {1: 10}
    late, early, endless = (KeepAliveClient(setting, timeout_s) for timeout_s in (40, 20, math.inf))
    for client in (late, early, endless):
        await client.ask(1)
    for client, timeout_s in ((early, 20), (late, 40)):
        with pytest.raises(Status) as raised:
            await client.handler.wait()
        assert raised.value.code == errors.DEADLINE_EXCEEDED
        assert client.handler.took_s == pytest.approx(timeout_s, abs=limits.POLL_S)
    await endless.ask(1)
    assert await endless.until_answered(2) == [(1, 10), (1, 10)]


async def test_a_client_that_does_not_read_has_no_further_lease_renewed(autojump_clock, setting):
    setting.cluster.leases = {1: 10, 2: 20}
    client = KeepAliveClient(setting)
    client.unsent_bytes = STREAM_BYTES
    for lease in (1, 2):
        await client.ask(lease)
        await trio.sleep(30)
    assert (setting.cluster.nodes[1].keep_alives, client.received) == ([1], [])
    client.unsent_bytes = 0
    client.call.on_writable()
    assert await client.until_answered(2) == [(1, 10), (2, 20)]


async def test_too_many_keepalives(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxyd.routing.keepalives.KEEPALIVES_IN_FLIGHT_MAX", 2)
    setting.cluster.nodes[1].deaf = True
    clients = [KeepAliveClient(setting) for _ in range(3)]
    for lease, client in enumerate(clients):
        await client.ask(lease)
        await wait_all_tasks_blocked()
    with pytest.raises(Status) as raised:
        await clients[-1].handler.wait()
    assert raised.value.text.endswith("keepalives in flight")


async def test_time_to_live_and_leases_come_from_the_leader(
    autojump_clock: MockClock, setting: Setting
) -> None:
    for name in ("LeaseTimeToLive", "LeaseLeases"):
        for node in setting.cluster.nodes.values():
            word = f"{name} of {node.member_id}".encode()
            node.unary_replies[name] = lambda request, word=word: word
    assert await setting.proxy.anonymous.backend.time_to_live(b"", call()) == b"LeaseTimeToLive of 1"
    assert await setting.proxy.anonymous.backend.leases(b"", call()) == b"LeaseLeases of 1"
