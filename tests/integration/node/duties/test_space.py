"""The NOSPACE alarm: when a member raises it, what the cluster then refuses, and how it is cleared."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clientctl.client import Client
from clientctl.errors import NotDone
from raftd import config
from raftd.core.ready import Role, SoftState
from raftd.duties.alarms import Alarms
from raftd.duties.space_alarm import QUOTA_ALARM_MIN_S, SPACE_CHECK_S, SpaceAlarm
from raftd.kv.schema.log_entry import Command, Group
from raftd.node.clocks import ClusterClock
from raftd.node.health import Health
from raftd.node.reserve import Reserve
from raftd.node.write_gates import WriteGates
from raftd.services.request_decoding import has_new_data, without_new_data
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.peer_pb2 import AlarmReply, AlarmRequest
from raftd.shared.session.messages import Kind, Outcome
from raftd.store import Space, Store
from raftd.store.limits import MAP_SIZE_BYTES
from tests.support.http import get
from tests.support.methods import KV, LEASE, MAINTENANCE
from tests.support.nodes.calls import refused
from tests.support.nodes.monitoring import metrics, pages
from tests.support.nodes.serving import Member, Members, serving
from tests.support.nodes.space import NO_SPACE, Alarm, alarms, mib, txn
from tests.support.waiting import until

QUOTA_BYTES = 1000 * MIB
PLENTY = Space(used_bytes=MIB, size_bytes=MIB, free_bytes=10_000 * MIB)
FULL = Space(used_bytes=QUOTA_BYTES, size_bytes=QUOTA_BYTES, free_bytes=100 * MIB)
OVER_QUOTA = Space(2 * MAP_SIZE_BYTES, 2 * MAP_SIZE_BYTES, free_bytes=10_000 * MIB)

PUT = rpc_pb2.PutRequest(key=b"k", value=b"v")
DELETE = rpc_pb2.DeleteRangeRequest(key=b"old")


# One member's alarm.


@pytest.mark.parametrize(
    ("raised_by", "not_cleared_by", "cleared_by"),
    [
        pytest.param(mib(1001, 5000), mib(901, 5000), mib(899, 5000), id="quota"),
        pytest.param(mib(100, 511), mib(100, 568), mib(100, 570), id="disk"),
        pytest.param(mib(100, 411, size=200), mib(80, 411, size=200), mib(40, 411, size=200), id="freed"),
        pytest.param(
            mib(100, 127, size=900), mib(100, 142, size=900), mib(100, 143, size=900), id="for the log"
        ),
    ],
)
def test_an_alarm_is_raised_at_a_bound_and_cleared_below(
    raised_by: Space, not_cleared_by: Space, cleared_by: Space
) -> None:
    alarm = SpaceAlarm(QUOTA_BYTES)
    for now, space, is_raised in (
        (0, not_cleared_by, False),
        (0, raised_by, True),
        (1, cleared_by, raised_by.used_bytes > QUOTA_BYTES),
        (1, raised_by, True),
        (1 + QUOTA_ALARM_MIN_S, not_cleared_by, True),
        (1 + QUOTA_ALARM_MIN_S, cleared_by, False),
    ):
        alarm.update(space, now)
        assert alarm.is_raised is is_raised


def test_a_cleared_alarm_returns_if_the_disk_is_full_or_the_data_grow() -> None:
    alarm = SpaceAlarm(QUOTA_BYTES)
    for space, stays in (
        (mib(950, 5000), False),
        (mib(1001, 5000), False),
        (mib(1002, 5000), True),
        (mib(1001, 100), True),
    ):
        alarm.update(mib(1001, 5000))
        alarm.set_manually(raised=False)
        alarm.update(space)
        assert alarm.is_raised is stays
    alarm.set_manually(raised=True)
    alarm.update(PLENTY)
    assert alarm.is_raised, "only an operator clears it"


@pytest.mark.parametrize(
    ("kind", "request_", "adds"),
    [
        (Kind.PUT, PUT, True),
        (Kind.TXN, txn(PUT), True),
        (Kind.TXN, txn(DELETE, txn(PUT)), True),
        (Kind.TXN, rpc_pb2.TxnRequest(failure=txn(PUT).success), True),
        (Kind.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(TTL=9), True),
        (Kind.TXN, txn(DELETE, txn(DELETE)), False),
        (Kind.DELETE_RANGE, DELETE, False),
        (Kind.COMPACT, rpc_pb2.CompactionRequest(revision=2), False),
        (Kind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=1), False),
    ],
)
def test_which_commands_add_data(kind: Kind, request_: Any, adds: bool) -> None:
    assert has_new_data(kind, request_.SerializeToString()) is adds


def test_the_other_commands_of_a_batch_are_kept() -> None:
    delete = Command(Kind.DELETE_RANGE, 5, DELETE.SerializeToString())
    plain_put = Command(Kind.PUT, 4, b"value", b"key")
    group, refused = without_new_data(Group.of(9, 3, [plain_put, delete, plain_put._replace(sequence=6)]))
    assert group == Group.of(9, 3, [delete])
    assert [(it.session, it.sequence, it.code, it.text, it.outcome) for it in refused] == [
        (9, number, *errors.NO_SPACE, Outcome.NOT_DONE) for number in (4, 6)
    ]


# The cluster.


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> dict[str, Space]:
    """The space that members have, by name; the others have plenty."""
    spaces: dict[str, Space] = {}
    monkeypatch.setattr(Store, "space", lambda store: spaces.get(store.directory.name, PLENTY))
    monkeypatch.setattr("raftd.duties.space_alarm.SPACE_CHECK_S", 0.02)
    monkeypatch.setattr("raftd.duties.space_alarm.QUOTA_ALARM_MIN_S", 0.0)
    return spaces


async def until_known(members: Members, *, lacks_space: bool) -> None:
    await until(lambda: {it.node.gates.lacks_space for it in members.all} == {lacks_space})


@pytest.mark.slow
async def test_new_data_are_refused_while_a_follower_is_over_quota(
    tmp_path: Path, disks: dict[str, Space]
) -> None:
    """At every node, by unary calls and by sessions. Everything else continues."""
    async with serving(tmp_path, 3) as members:
        leader, full = await members.leader(), (await members.followers())[0]
        for key in (b"old", b"older"):
            await leader.put(key, b"v")
        granted = await leader.call(LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(TTL=60))
        disks[full.configuration.name] = OVER_QUOTA
        await until_known(members, lacks_space=True)
        for member in members.all:
            assert await refused(member, KV["Put"], PUT) == NO_SPACE
            assert await refused(member, KV["Txn"], txn(PUT)) == NO_SPACE
            assert await refused(member, KV["Txn"], txn(txn(txn(PUT)))) == NO_SPACE  # etcd let these pass
            assert await refused(member, LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(TTL=9)) == NO_SPACE
            assert await member.get(b"old") == b"v"
            status = await member.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
            assert list(status.errors) == [f"memberID:{full.node.raft.node_id} alarm:NOSPACE "]
            assert await alarms(member) == [full.node.raft.node_id]
        async with Client([leader.address]) as client:
            with pytest.raises(NotDone, match="database space exceeded"):
                await client.put("k", "v")
            assert (await client.delete("older")).deleted == 1
        assert (await leader.call(KV["Txn"], txn(DELETE))).responses[0].response_delete_range.deleted == 1
        revision = leader.node.revision
        await full.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=revision))
        await full.call(LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=granted.ID))
        assert leader.node.revision == revision, "what was refused has changed nothing"
        del disks[full.configuration.name]
        await until_known(members, lacks_space=False)
        await full.put(b"k", b"v")


async def test_a_new_leader_knows_who_is_over_quota(tmp_path: Path, disks: dict[str, Space]) -> None:
    async with serving(tmp_path, 3) as members:
        leader, (full, next_leader) = await members.leader(), await members.followers()
        disks[full.configuration.name] = OVER_QUOTA
        await until_known(members, lacks_space=True)
        move = rpc_pb2.MoveLeaderRequest(targetID=next_leader.node.raft.node_id)
        await leader.call(MAINTENANCE["MoveLeader"], move)
        assert await refused(next_leader, KV["Put"], PUT) == NO_SPACE


def a_follower():
    raft = SimpleNamespace(set_quorum_slow=bool, node_id=1, voters=(1, 2))
    return SimpleNamespace(
        is_leader=False,
        reserve=Reserve(ClusterClock(0)),
        gates=WriteGates(),
        applier=SimpleNamespace(after_apply=[]),
        reads=SimpleNamespace(),
        health=Health(raft, 1, tuple),
        node_id=raft.node_id,
        voters=raft.voters,
    )


@pytest.mark.slow
async def test_a_member_that_is_gone_holds_up_nobody(
    tmp_path: Path, disks: dict[str, Space], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "ALARM_TTL_S", 0.5)
    async with serving(tmp_path, 3) as members:
        leader, full = await members.leader(), (await members.followers())[0]
        disks[full.configuration.name] = OVER_QUOTA
        await until(lambda: leader.node.gates.lacks_space)
        await full.stop()
        await until(lambda: not leader.node.gates.lacks_space)
        await leader.put(b"k", b"v")


async def test_an_operator_raises_and_clears_alarms(tmp_path: Path, disks: dict[str, Space]) -> None:
    """Those of all members, at any of them."""
    async with serving(tmp_path, 3) as members:
        leader, (one, other) = await members.leader(), await members.followers()
        for member in (leader, one, other):
            of_other = {"memberID": other.node.raft.node_id, "alarm": rpc_pb2.NOSPACE}
            assert await alarms(member, action=Alarm.ACTIVATE, **of_other) == [other.node.raft.node_id]
            assert await refused(leader, KV["Put"], PUT) == NO_SPACE
            assert await alarms(member, alarm=rpc_pb2.CORRUPT) == []
            assert await alarms(member, action=Alarm.DEACTIVATE, **of_other) == [other.node.raft.node_id]
            assert await alarms(member, action=Alarm.DEACTIVATE, **of_other) == []
            await leader.put(b"k", b"v")
        disks[one.configuration.name] = disks[other.configuration.name] = FULL
        await until(lambda: len(leader.server.duties.alarms.out_of_space()) == 2)
        of_one = {"memberID": one.node.raft.node_id, "alarm": rpc_pb2.NOSPACE}
        assert await alarms(leader, action=Alarm.DEACTIVATE, **of_one) == [], "its disk is still full"
        assert await refused(leader, KV["Put"], PUT) == NO_SPACE
        of_unknown_member = {"memberID": 99, "alarm": rpc_pb2.NOSPACE}
        assert await alarms(leader, action=Alarm.ACTIVATE, **of_unknown_member) == [99]
        assert 0 in await alarms(other)
        assert await alarms(other, action=Alarm.DEACTIVATE, **of_unknown_member) == [99]
        assert 0 not in await alarms(leader)
        corrupt = Alarm(action=Alarm.ACTIVATE, alarm=rpc_pb2.CORRUPT)
        assert (await refused(leader, MAINTENANCE["Alarm"], corrupt))[0] == errors.UNIMPLEMENTED
        await one.stop()
        await until(lambda: not all(leader.server.core.links.connected().values()))
        raised = Alarm(action=Alarm.ACTIVATE, **of_one)
        text = (await refused(leader, MAINTENANCE["Alarm"], raised))[1]
        assert text == f"raftd: member {one.configuration.name} does not answer: there is no connection to it"


@pytest.mark.slow
async def test_an_alarm_without_a_member_is_one_of_its_own(tmp_path: Path, disks: dict[str, Space]) -> None:
    """As in etcd. Any member raises it and any other clears it, and the members' own alarms stay."""
    nobodys = {"memberID": 0, "alarm": rpc_pb2.NOSPACE}
    async with serving(tmp_path, 3) as members:
        leader, (one, other) = await members.leader(), await members.followers()
        for raises, clears in ((leader, one), (one, other), (other, other), (one, leader)):
            assert await alarms(raises, action=Alarm.ACTIVATE, **nobodys) == [0]
            assert await refused(leader, KV["Put"], PUT) == NO_SPACE
            for member in members.all:
                assert await alarms(member) == [0]
                status = await member.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
                assert list(status.errors) == ["alarm:NOSPACE "]
            of_one = {"memberID": one.node.raft.node_id, "alarm": rpc_pb2.NOSPACE}
            await alarms(clears, action=Alarm.ACTIVATE, **of_one)
            assert await alarms(clears) == [0, one.node.raft.node_id]
            assert await alarms(clears, action=Alarm.DEACTIVATE, **nobodys) == [0]
            assert await alarms(clears, action=Alarm.DEACTIVATE, **nobodys) == []
            assert await alarms(leader) == [one.node.raft.node_id]
            await alarms(clears, action=Alarm.DEACTIVATE, **of_one)
            await leader.put(b"k", b"v")


@pytest.mark.interpreted
async def test_the_leader_learns_of_an_alarm_without_a_member(tmp_path: Path) -> None:
    async def alarm(leader: int, told: Any, deadline: float) -> Any:
        return AlarmReply(raised=[*([0] if told.keeps_common else []), *([1] * told.is_raised)])

    node = a_follower()
    node.soft_state = SoftState(Role.FOLLOWER, 5, 2)
    store = SimpleNamespace(files=tmp_path)
    alarms = Alarms(node, SimpleNamespace(alarm=alarm), store, SpaceAlarm(QUOTA_BYTES))
    await alarms.raise_cluster_wide()
    assert alarms.out_of_space() == [0]
    assert node.gates.lacks_space


@pytest.mark.interpreted
async def test_clearing_an_alarm_without_a_member_reaches_the_leader(tmp_path: Path) -> None:
    """The leader knows that it has ended, but may get what this member said before only now."""
    told = []

    async def alarm(leader: int, request: Any, deadline: float) -> Any:
        told.append(request.keeps_common)
        return AlarmReply(raised=[0] if request.keeps_common else [])

    node = a_follower()
    node.soft_state = SoftState(Role.FOLLOWER, 5, 2)
    store = SimpleNamespace(files=tmp_path)
    alarms = Alarms(node, SimpleNamespace(alarm=alarm), store, SpaceAlarm(QUOTA_BYTES))
    await alarms.raise_cluster_wide()
    await alarms.handle_request(AlarmRequest(action=AlarmRequest.TELL, sender=2, ends_common=True))
    assert told == [True, False]


async def test_monitoring_shows_the_alarm(tmp_path: Path, disks: dict[str, Space]) -> None:
    async with serving(tmp_path, 1) as members:
        member = members.all[0]
        async with pages(member) as address:
            assert (await metrics(address))["raftd_nospace"] == 0
            disks[member.configuration.name] = FULL
            await until_known(members, lacks_space=True)
            found = await metrics(address)
            assert found["raftd_nospace"] == 1
            assert 0 < found["etcd_server_quota_backend_bytes"] <= FULL.used_bytes
            assert found["etcd_mvcc_db_total_size_in_use_in_bytes"] == FULL.used_bytes
            health = await get(address, "/health")
            assert (health.status, health.text) == (503, '{"health":"false","reason":"ALARM NOSPACE"}')
            assert (await get(address, "/health?exclude=NOSPACE")).status == 200
            assert (await get(address, "/readyz")).status == 200, "it serves"


async def fill(member: Member) -> None:
    for number in range(1000):
        await member.put(b"%d" % number, bytes(MIB // 8))
        await member.get(b"%d" % number)  # flushes the tables


async def test_deleting_and_compacting_ends_the_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the real size of the data."""
    monkeypatch.setattr("raftd.duties.space_alarm.QUOTA_ALARM_MIN_S", 0.0)
    monkeypatch.setattr("raftd.duties.space_alarm.SPACE_CHECK_S", 0.02)
    async with serving(tmp_path, 1, quota_backend_bytes=4 * MIB, auto_compaction_retention="0") as members:
        member = members.all[0]
        with pytest.raises(Status, match="database space exceeded"):
            await fill(member)
        full = await member.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
        assert full.dbSizeQuota == 4 * MIB
        assert member.node.gates.lacks_space
        deleted = await member.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        await member.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=deleted.header.revision))
        await member.get(b"k")
        await until_known(members, lacks_space=False)
        await member.put(b"k", b"v")
        status = await member.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
        assert status.dbSizeInUse < MIB < full.dbSizeInUse < status.dbSize


def test_a_small_disk_needs_a_smaller_reserve() -> None:
    alarm = SpaceAlarm(QUOTA_BYTES)
    for free, is_raised in ((40, False), (31, True), (33, True), (40, False)):
        alarm.update(Space(used_bytes=0, size_bytes=0, free_bytes=free * MIB, disk_bytes=256 * MIB))
        assert alarm.is_raised is is_raised


def test_a_larger_disk_takes_more_data() -> None:
    """The usable space never shrinks as the disk grows."""

    def taken(disk: int) -> int:
        """The data in MiB that it takes until the alarm."""
        for used in range(disk):
            alarm = SpaceAlarm(MAP_SIZE_BYTES)
            alarm.update(Space(used * MIB, used * MIB, (disk - used) * MIB, disk * MIB))
            if alarm.is_raised:
                return used
        return disk

    sizes = (64, 256, 511, 512, 513, 600, 1000, 2000, 4095, 4096, 4097, 6000)
    found = [taken(size) for size in sizes]
    assert found == sorted(found)
    assert all(part > 0.8 * size for part, size in zip(found, sizes, strict=True))


def test_low_space_is_checked_more_often() -> None:
    """At the write rate that the default interval assumes, at most half of the free space is used between
    checks."""
    alarm = SpaceAlarm(MAP_SIZE_BYTES)
    speed = config.RESERVED_BYTES / SPACE_CHECK_S
    for free in (40, 200, 512, 1024, 5000):
        after_s = alarm.check_after_s(mib(10, free))
        assert after_s * speed <= free * MIB / 2
    assert after_s == SPACE_CHECK_S
