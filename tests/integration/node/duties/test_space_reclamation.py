"""History is compacted before a member runs out of space, and files shrink without an operator."""

from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from raftd import config
from raftd.duties.space_alarm import WRITE_STALL_S, SpaceAlarm
from raftd.duties.space_reclamation import is_fragmented
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.peer_pb2 import ReclaimRequest
from raftd.store import Space
from tests.support.methods import KV
from tests.support.nodes.serving import serving
from tests.support.nodes.space import mib, size
from tests.support.waiting import BOUND_S, until

QUOTA = {"quota_backend_bytes": 4 * MIB}


@pytest.mark.parametrize(
    ("space", "quota", "least", "needs"),
    [
        pytest.param(mib(4000, 6000), 1 << 20, 0, False, id="room for a copy"),
        pytest.param(mib(4400, 5600), 1 << 20, 0, True, id="soon no room for a copy"),
        pytest.param(mib(799, 50_000), 1000, 0, False, id="below the quota"),
        pytest.param(mib(801, 50_000), 1000, 0, True, id="near the quota"),
        pytest.param(mib(6500, 3500), 1 << 20, 6000, False, id="live data keeps some history"),
        pytest.param(mib(6601, 3399), 1 << 20, 6000, True, id="grown by a tenth"),
        pytest.param(mib(980, 50_000), 1000, 960, True, id="grown towards the alarm"),
        pytest.param(mib(1001, 50_000), 1000, 1001, True, id="alarm"),
        pytest.param(mib(100, 100), 1000, 0, False, id="another program has filled the disk"),
    ],
)
def test_when_history_must_be_compacted(space: Space, quota: int, least: int, needs: bool) -> None:
    alarm = SpaceAlarm(quota * MIB)
    alarm.update(space)
    assert alarm.needs_compaction(space, least * MIB) is needs


def test_compaction_stops_once_there_is_space_even_if_the_alarm_lasts() -> None:
    alarm = SpaceAlarm(1000 * MIB)
    for space in (mib(1001, 50_000), mib(500, 50_000)):
        alarm.update(space)
    assert alarm.is_raised
    assert not alarm.needs_compaction(space, 500 * MIB)


def test_only_a_file_of_mostly_free_pages_is_fragmented() -> None:
    assert is_fragmented(mib(100, 9000, size=201))
    assert not is_fragmented(mib(100, 9000, size=199))
    assert not is_fragmented(mib(1, 9000, size=60))


@pytest.mark.slow
async def test_the_leader_compacts_for_a_follower_with_less_space(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        leader, follower = await members.leader(), (await members.followers())[0]
        alarm = follower.server.duties.alarms.space_alarm
        alarm.quota_bytes = 4 * MIB
        with capture_logs() as lines:
            for _ in range(30):
                await leader.put(b"key", bytes(120_000))
            await follower.flush_tables()
            await until(lambda: any("compacted the oldest" in line["event"] for line in lines))
        assert leader.node.tables.compacted_revision == 16
        stale = ReclaimRequest(compact=True, compacted_revision=-1)
        await leader.server.duties.reclamation.answer(stale)
        assert leader.node.tables.compacted_revision == 16


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.slow
async def test_no_put_is_refused_while_compaction_makes_room(tmp_path, size):
    """One key is rewritten as fast as the cluster takes it, until six times the quota has been written."""
    async with serving(tmp_path, size, quota_backend_bytes=8 * MIB) as members:
        for _ in range(192):
            await members.all[-1].put(b"key", bytes(MIB // 4))
        assert members.all[0].node.tables.compacted_revision > 100


def test_writes_are_stalled_only_briefly_and_only_if_compaction_may_help():
    full = mib(1001, 50_000)
    alarm = SpaceAlarm(1000 * MIB)
    states = []
    for now, space in (
        (10, full),
        (11, full),
        (10 + WRITE_STALL_S, full),
        (20, mib(1, 50_000)),
        (21, full),
    ):
        alarm.update(space, now, can_compact=True)
        states.append("raised" if alarm.is_raised else "stalled" if alarm.is_reclaiming else "free")
    assert states == ["stalled", "stalled", "raised", "free", "stalled"]
    alarm.update(full, 22, can_compact=False)
    assert alarm.is_raised


@pytest.mark.parametrize("retention", [None, "0"])
async def test_only_an_explicit_retention_lets_history_stop_writes(tmp_path: Path, retention: str) -> None:
    async with serving(tmp_path, 1, auto_compaction_retention=retention, **QUOTA) as members:
        (member,) = members.all
        for _ in range(3):
            await member.put(b"key", bytes(MIB * 5 // 4))
        if retention is None:
            await member.put(b"key", bytes(MIB))
            assert member.node.tables.compacted_revision > 0
            return
        with pytest.raises(Status, match=errors.NO_SPACE.text):
            await member.put(b"key", bytes(MIB))
        await member.server.duties.reclamation.answer(ReclaimRequest(compact=True, compacted_revision=-1))
        assert member.node.tables.compacted_revision == -1
        with pytest.raises(Status, match=errors.NO_SPACE.text):
            await member.put(b"key", b"value")


@pytest.mark.slow
async def test_members_defragment_one_after_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "DEFRAGMENT_GAIN_BYTES": MIB,
        "PEERS_STABLE_S": 0.5,
        "DEFRAGMENT_TURN_S": 1.0,
    }.items():
        monkeypatch.setattr(config, name, value)
    monkeypatch.setattr("raftd.duties.space_reclamation.RENEW_TURN_S", 0.25)
    async with serving(tmp_path, 3, auto_defrag_after_s=0.1) as members:
        leader = await members.leader()
        for number in range(40):
            await leader.put(b"large%d" % number, bytes(200_000))
        await leader.put(b"small", b"value")
        for member in members.all:
            await member.flush_tables()
        before, servers = size(leader), [it.server for it in members.all]
        await leader.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"large", range_end=b"largf"))
        await leader.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=43, physical=True))
        with trio.fail_after(BOUND_S):
            while any(it.server in servers or not it.node.is_running for it in members.all):
                assert sum(not it.node.is_running or it.node.is_leaving for it in members.all) <= 1
                await trio.sleep(0.005)
        for member in members.all:
            assert size(member) < before / 4
            assert await member.get(b"small") == b"value"
