"""A compaction leaves time for the other entries, unless it is urgent."""

import math
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from clientctl import Client
from clientctl.errors import OutcomeUnknown
from raftd.duties import compaction_steps
from raftd.kv.limits import LIMITS
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from tests.integration.node.lifecycle.recoveries import crash
from tests.support.methods import KV
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until


@pytest.mark.parametrize("commit_s", [0.0, 0.7])
@pytest.mark.parametrize(("is_in_memory", "busy_share"), [(True, 1.0), (False, 0.5)])
async def test_steps_take_half_of_the_time_while_the_cache_is_cold(
    autojump_clock, monkeypatch, is_in_memory, busy_share, commit_s
):
    async def execute(*_):
        await trio.sleep(commit_s)
        async with applying:
            await trio.sleep(0.3)
        steps.append(0.3)
        return Mock(code=errors.OK)

    applying, steps = trio.Lock(), []
    node = Mock(reserve=AsyncMock(), soft_state_changed=trio.Event(), applier=Mock(is_in_memory=is_in_memory))
    node.applier.compaction_step_s = 0.3
    monkeypatch.setattr(compaction_steps, "execute", execute)
    with trio.move_on_after(30 + commit_s):
        await compaction_steps.CompactionSteps(node).run()
    assert sum(steps) / 30 == pytest.approx(busy_share, abs=0.02)


ROW_BYTES = 100
FULL_SPEED = LIMITS.compaction_step_rows / compaction_steps.COMPACTION_PAUSE_S


@pytest.mark.parametrize("answer_s", [0.001, 0.015])
@pytest.mark.parametrize(
    ("writes_per_s", "scenario", "examined_per_s"),
    [
        (0, None, FULL_SPEED),
        (1000, None, 2560),
        (1000, "in batches", 2560),
        (20_000, None, 26_700),
        (60_000, None, 80_000),
        (1000, "writes are ten times as large", 13_300),
        (1000, "a tenth is removed", 13_300),
        *((1000, scenario, FULL_SPEED) for scenario in ("nothing is removed", "hurried", "huge entry")),
    ],
)
async def test_steps_remove_more_than_is_written_and_otherwise_yield_to_the_writes(
    autojump_clock, monkeypatch, writes_per_s, scenario, examined_per_s, answer_s
):
    async def execute(*_):
        await trio.sleep(answer_s)
        steps.append(trio.current_time())
        share = {"nothing is removed": 0, "a tenth is removed": 0.1}.get(scenario, 1)
        apply([], int(share * LIMITS.compaction_step_rows * ROW_BYTES))
        return Mock(code=errors.OK)

    def apply(new_versions, removed_bytes=None):
        applied = SimpleNamespace(new_versions=new_versions, removed_bytes=removed_bytes)
        applied.compaction_pending, applied.awaits_pruning = True, False
        node.follow.call_args.args[0](None, applied)

    steps, node = [], Mock(reserve=AsyncMock(), soft_state_changed=trio.Event())
    monkeypatch.setattr(compaction_steps, "execute", execute)
    compaction = compaction_steps.CompactionSteps(node)
    apply(None if scenario == "huge entry" else [], LIMITS.compaction_step_rows * ROW_BYTES)
    if scenario == "hurried":
        compaction.hurry()
    row = bytes(ROW_BYTES * (10 if scenario == "writes are ten times as large" else 1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(compaction.run)
        batches_per_s = 25 if scenario == "in batches" else 1000
        for _ in range(5 * batches_per_s):
            apply([dict.fromkeys(range(writes_per_s // batches_per_s), row)])
            await trio.sleep(1 / batches_per_s)
        nursery.cancel_scope.cancel()
    assert len(steps) * LIMITS.compaction_step_rows / 5 == pytest.approx(examined_per_s, rel=0.06)


@pytest.fixture
def only_when_hurried(monkeypatch):
    """After its first step, a compaction continues only at full speed."""
    is_hurried = property(lambda steps: steps._debt_bytes == math.inf)
    monkeypatch.setattr(compaction_steps.CompactionSteps, "_is_step_due", is_hurried)
    monkeypatch.setattr(compaction_steps, "YIELD_TO_WRITES_S", math.inf)


async def write_history(member, value=b""):
    """Overwrite a few keys often enough for several steps, and return the revision."""
    puts = [{"request_put": {"key": b"%d" % number, "value": value}} for number in range(128)]
    for _ in range(20):
        revision = (await member.call(KV["Txn"], rpc_pb2.TxnRequest(success=puts))).header.revision
    return revision


@pytest.mark.parametrize("is_leader", [True, False])
async def test_a_defragmentation_hurries_the_compaction(tmp_path, monkeypatch, only_when_hurried, is_leader):
    """Otherwise, on a busy cluster, it would give up waiting and free nothing."""
    monkeypatch.setattr("raftd.snapshots.defragmenter.COMPACTION_WAIT_S", math.inf)
    async with serving(tmp_path, 3) as members:
        member = await members.leader() if is_leader else (await members.followers())[0]
        revision = await write_history(member)
        async with Client([member.address], timeout=BOUND_S) as client:
            await client.compact(revision)
            await until(lambda: member.node.tables.compacted_revision == revision)
            assert member.node.tables.compaction_pending
            await client.defragment(member.address)
        assert not member.node.tables.compaction_pending


@pytest.mark.parametrize("retention", [None, "24h", "0"])
async def test_a_nearly_full_follower_hurries_the_compaction_whatever_the_retention(
    tmp_path, only_when_hurried, retention
):
    async with serving(tmp_path, 3, auto_compaction_retention=retention) as members:
        member = (await members.followers())[0]
        revision = await write_history(member, bytes(200))
        await member.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=revision))
        await until(lambda: member.node.tables.compacted_revision == revision)
        await member.flush_tables()
        assert member.node.tables.compaction_pending
        member.server.duties.alarms.space_alarm.quota_bytes = int(
            member.server.core.store.space().used_bytes / 0.85
        )
        await until(lambda: not member.node.tables.compaction_pending)


@pytest.mark.parametrize("caller", ["stock client", "library"])
@pytest.mark.parametrize("server", ["leader", "follower", "proxy"])
async def test_a_physical_compaction_returns_when_the_size_shows_it(
    tmp_path, only_when_hurried, server, caller
):
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy:
        leader, follower = await members.leader(), (await members.followers())[0]
        address = {"leader": leader.address, "follower": follower.address, "proxy": proxy}[server]
        revision = await write_history(leader, bytes(500))
        await until(lambda: follower.node.revision == revision)
        for member in members.all:
            await member.flush_tables()
        async with Client([address], timeout=BOUND_S) as client:
            before = (await client.status(address)).dbSizeInUse
            if caller == "library":
                await client.compact(revision, physical=True)
            else:
                request = rpc_pb2.CompactionRequest(revision=revision, physical=True)
                await client.call_once(KV["Compact"], request)
            assert (await client.status(address)).dbSizeInUse < before / 2


@pytest.mark.parametrize("caller", ["stock client", "library"])
async def test_a_physical_compaction_survives_a_failover(tmp_path, monkeypatch, only_when_hurried, caller):
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy:
        leader = await members.leader()
        revision = await write_history(leader)
        monkeypatch.setattr(leader.server.duties.compactor, "hurry", (is_waiting := trio.Event()).set)
        request = rpc_pb2.CompactionRequest(revision=revision, physical=True)
        async with Client([proxy], timeout=BOUND_S) as client, trio.open_nursery() as nursery:
            if caller == "library":
                nursery.start_soon(partial(client.compact, revision, physical=True))
            else:
                nursery.start_soon(client.call_once, KV["Compact"], request)
            await is_waiting.wait()
            await crash(leader)
        assert not (await members.leader()).node.tables.compaction_pending


async def test_a_failed_wait_does_not_report_the_compaction_as_not_done(tmp_path, monkeypatch):
    async with serving(tmp_path, 1) as members:
        monkeypatch.setattr("raftd.duties.space_reclamation.PHYSICAL_WAIT_S", 0)
        revision = await write_history(members.all[0])
        async with Client([members.all[0].address], timeout=BOUND_S) as client:
            with pytest.raises(OutcomeUnknown, match="the history is compacted"):
                await client.compact(revision - 1, physical=True)
            with pytest.raises(OutcomeUnknown):
                await client.call_once(
                    KV["Compact"], rpc_pb2.CompactionRequest(revision=revision, physical=True)
                )
