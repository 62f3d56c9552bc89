"""Makes members sick, and waits until they are out of rotation."""

import math
from contextlib import asynccontextmanager

import pytest
import trio

from raftd.core.messages import BULK
from raftd.duties.health.waits import SAMPLE_S
from raftd.kv.schema.log_entry import single
from raftd.node.proposals import execute
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.client.channel import connect
from raftd.store import Store
from tests.support.methods import MAINTENANCE
from tests.support.nodes.space import mib
from tests.support.waiting import BOUND_S, until

LAG_S = 0.03


@pytest.fixture
def full(monkeypatch):
    """The members whose disks another program has filled."""
    members = set()

    def space(store):
        return mib(1, 0 if store.directory.name in {it.configuration.name for it in members} else 10_000)

    monkeypatch.setattr(Store, "space", space)
    monkeypatch.setattr("raftd.duties.space_alarm.SPACE_CHECK_S", 0.02)
    monkeypatch.setattr("raftd.duties.health.rule.GRACE_S", 0.0)
    return members


async def hold_back(member, leader, patch):
    """Keep a follower from applying entries, as a slow processor would, and wait until it is out of
    rotation."""
    patch.setattr(member.node.applier, "step", lambda **_: None)
    for judged in (member, leader):
        patch.setattr(judged.server.duties.health_check, "_wait_limit_s", SAMPLE_S)
    await execute(leader.node, single(Kind.REGISTER, b""), "", math.inf)
    await until(
        lambda: member.node.is_out_of_rotation and member.node.node_id in leader.node.health.conditions()
    )


@asynccontextmanager
async def kept_behind(members, member):
    """Make a member a follower that is out of rotation, and that gets each entry well after the leader's
    reply."""
    node, links = member.node, member.server.core.links
    while node.soft_state.leader in (None, node.node_id):
        await node.attempt_transfer()
    await members.leader()
    delayed, arriving = trio.open_memory_channel(math.inf)

    def receive(sender, messages):
        if isinstance(messages[0], BULK):
            delayed.send_nowait((trio.current_time() + LAG_S, sender, messages))
        else:
            node.receive(sender, messages)

    async def deliver():
        async for due_at, *received in arriving:
            await trio.sleep_until(due_at)
            node.receive(*received)

    node.set_out_of_rotation(True, refuses_clients=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(deliver)
        with delayed, pytest.MonkeyPatch.context() as patch:
            patch.setattr(links, "_receive", receive)
            patch.setattr(node, "set_out_of_rotation", lambda *_, **__: None)
            # The member tells the attempts of one call by their deadline. That of etcdctl is in real time, so
            # it drifts on our clock, which stops while this process waits for a core.
            patch.setattr("raftd.services.redirects.RETRY_S", BOUND_S)
            yield


async def is_open(member):
    try:
        async with connect(member.address, isolated=True) as channel:
            await channel.unary(MAINTENANCE["Status"], rpc_pb2.StatusRequest(), timeout=BOUND_S)
    except Status:
        return False
    return True


async def until_closed(member):
    async def is_closed():
        return not await is_open(member)

    await until(is_closed)
