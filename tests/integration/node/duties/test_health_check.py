"""A sick member is out of rotation while a healthy majority exists, and serves while it is needed.
`tests/full_stack/test_service.py` has all health conditions, as clients see them."""

import h11
import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import LEADER_TABLE
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import fetch_cluster_status
from raftd.duties.space_alarm import SpaceAlarm
from raftd.node.read import Read, read_nothing, run_read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.table_pb2 import WatchTableRequest
from tests.support.http import get
from tests.support.methods import KV, MAINTENANCE
from tests.support.nodes.calls import refused
from tests.support.nodes.monitoring import metrics
from tests.support.nodes.serving import FAST, serving
from tests.support.nodes.sickness import full as full
from tests.support.nodes.sickness import hold_back, is_open, until_closed
from tests.support.nodes.space import NO_SPACE, alarms, mib
from tests.support.waiting import BOUND_S, until

PUT = rpc_pb2.PutRequest(key=b"k", value=b"v")


async def answers(address):
    try:
        return await get(address, "/livez")
    except OSError, trio.BrokenResourceError, h11.RemoteProtocolError:
        return None


async def tells_only_its_condition(member):
    async with Client([member.address]) as client:
        problems = diagnose(await fetch_cluster_status(client), expects_backup=False).problems
    return [it.problem.startswith("has a disk that is full") for it in problems] == [True]


async def test_a_sick_leader_leaves_the_rotation_until_it_has_recovered(tmp_path, full):
    async with serving(tmp_path, 3) as members:
        full.add(sick := await members.leader())
        await until_closed(sick)
        monitoring = sick.address
        await until(lambda: answers(monitoring))
        put = await get(monitoring, "/v3/kv/put", method="POST", body=b'{"key":"aw=="}')
        assert (put.status, "use another one" in put.text) == (503, True)
        assert not await is_open(sick)
        leader = await members.leader()
        await leader.put(b"k", b"v")
        assert await alarms(leader) == []
        ready = await get(monitoring, "/readyz")
        assert (ready.status, "has a disk that is full" in ready.text) == (503, True)
        assert (await get(monitoring, "/livez")).status == 200
        shown = await metrics(monitoring)
        assert shown["raftd_nospace"] == shown["raftd_member_standing_aside"] == 1
        # On a busy machine, one round of requests may time out.
        await until(lambda: tells_only_its_condition(sick))
        move = rpc_pb2.MoveLeaderRequest(targetID=sick.node.raft.node_id)
        assert (await refused(leader, MAINTENANCE["MoveLeader"], move))[:2] == errors.BAD_LEADER_TRANSFEREE
        async with Client([leader.address]) as client:
            diagnosis = diagnose(await fetch_cluster_status(client), expects_backup=False)
        assert diagnosis.summary.startswith("2 of 3 voters are healthy")
        problems = {it.subject: it.problem for it in diagnosis.problems}
        assert problems[sick.configuration.name].startswith("has a disk that is full")
        full.clear()
        await until(lambda: is_open(sick))
        assert await sick.get(b"k") == b"v"
        assert (await get(monitoring, "/readyz")).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["sick", "dead"])
async def test_a_sick_member_serves_what_it_can_without_a_healthy_majority(tmp_path, full, fault):
    async with serving(tmp_path, 3, **FAST) as members:
        sick, second = await members.followers()
        await sick.put(b"old", b"v")
        full.add(sick)
        await until_closed(sick)
        if fault == "sick":
            full.add(second)
        else:
            await second.stop()
        await until(lambda: is_open(sick))
        await until(lambda: any(it.node.is_leader and it.node.gates.lacks_space for it in members.all))
        assert await refused(sick, KV["Put"], PUT) == NO_SPACE
        assert await sick.get(b"old") == b"v"
        assert (await sick.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"old"))).deleted == 1


@pytest.mark.slow
async def test_lag_at_one_member_does_not_turn_anothers_low_disk_into_an_alarm(tmp_path, full, monkeypatch):
    monkeypatch.setattr("raftd.duties.alarms.is_exhausted", lambda space: False)
    async with serving(tmp_path, 3) as members:
        leader, (low, slow) = await members.leader(), await members.followers()
        await hold_back(slow, leader, monkeypatch)
        await until(lambda: slow.node.node_id in low.node.health.conditions())
        full.add(low)
        await until_closed(low)
        await leader.put(b"k", b"v")
        assert await alarms(leader) == []


def test_a_dispensable_member_raises_the_alarm_only_for_its_quota():
    for space, is_raised in ((mib(1, 0), False), (mib(1001, 0), True)):
        alarm = SpaceAlarm(1000 * MIB)
        alarm.update(space, is_dispensable=True)
        assert (alarm.is_disk_full, alarm.is_raised) == (True, is_raised)


def test_a_dispensable_member_has_history_compacted_only_if_that_can_cure_it():
    for space, may_cure in ((mib(10, 200), False), (mib(900, 200), True)):
        alarm = SpaceAlarm(10_000 * MIB)
        alarm.update(space, is_dispensable=True)
        assert alarm.needs_compaction(space, 0) is may_cure


async def test_the_streams_of_a_member_that_is_out_of_rotation_end_with_the_reason(tmp_path, full):
    async with serving(tmp_path, 3) as members:
        sick, _ = await members.followers()
        async with sick.channel.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as updates:
            await updates.receive_all()
            full.add(sick)
            with pytest.raises(Status, match=r"has a disk that is full.*stands aside"):
                await updates.pass_all(lambda _: None)


async def test_a_member_that_is_out_of_rotation_refuses_the_reads_that_wait_for_it(tmp_path, full):
    async with serving(tmp_path, 3) as members:
        sick, _ = await members.followers()
        read = Read(read_nothing, min_revision=1000, deadline=trio.current_time() + BOUND_S)
        full.add(sick)
        with pytest.raises(Status, match="stands aside"):
            await run_read(sick.node.read, read)
