"""Makes members sick, and waits until they stand aside."""

import math

import pytest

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
    """Keep a follower from applying entries, as a slow processor would, and wait until it stands aside."""
    patch.setattr(member.node.applier, "step", lambda **_: None)
    for judged in (member, leader):
        patch.setattr(judged.server.duties.health_check, "_patience_s", SAMPLE_S)
    await execute(leader.node, single(Kind.REGISTER, b""), "", math.inf)
    await until(
        lambda: member.node.is_standing_aside and member.node.node_id in leader.node.health.ailments()
    )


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
