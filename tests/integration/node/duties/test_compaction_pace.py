"""A compaction leaves time for the other entries, unless it is urgent."""

import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from clientctl import Client
from raftd.duties import compaction_steps
from raftd.kv.limits import LIMITS
from raftd.node.write_gates import WriteGates
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV
from tests.support.nodes.serving import serving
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


@pytest.mark.parametrize(
    ("writes_per_s", "trouble", "versions_per_s"),
    [
        (0, None, 85_000),
        (1000, None, 2560),
        (1000, "in batches", 2560),
        (1000, "large values", 13_300),
        (20_000, None, 26_700),
        (60_000, None, 80_000),
        (1000, "overtaken", 2560),
        *(
            (1000, trouble, 85_000)
            for trouble in ("alarm", "stall", "short of space", "huge entry", "behind")
        ),
    ],
)
async def test_steps_keep_up_with_the_writes_and_otherwise_yield_to_them(
    autojump_clock, monkeypatch, writes_per_s, trouble, versions_per_s
):
    async def execute(*_):
        await trio.sleep(0.001)
        steps.append(trio.current_time())
        return Mock(code=errors.OK)

    def apply(versions, compacted_revision=5):
        applied = SimpleNamespace(compacted_revision=compacted_revision)
        applied.new_versions = None if versions is None else [range(versions)]
        applied.compaction_pending, applied.awaits_pruning = True, False
        size_bytes = (versions or 0) * (80 << 10 if trouble == "large values" else 100)
        node.follow.call_args.args[0](SimpleNamespace(payload=range(size_bytes)), applied)

    steps, gates = [], WriteGates()
    node = Mock(reserve=AsyncMock(), soft_state_changed=trio.Event(), gates=gates)
    node.tables.compaction_pending = True
    monkeypatch.setattr(compaction_steps, "execute", execute)
    compaction = compaction_steps.CompactionSteps(node)
    apply(
        None if trouble == "huge entry" else 0,
        compacted_revision=4 if trouble in ("overtaken", "behind") else 5,
    )
    await trio.sleep(compaction_steps.BEHIND_AFTER_S + 1 if trouble == "behind" else 1)
    gates.lacks_space = trouble == "alarm"
    gates.stall_writes(trouble == "stall")
    if trouble == "short of space":
        compaction.hurry()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(compaction.run)
        batches_per_s = 25 if trouble == "in batches" else 1000
        for _ in range(5 * batches_per_s):
            apply(writes_per_s // batches_per_s)
            await trio.sleep(1 / batches_per_s)
        nursery.cancel_scope.cancel()
    assert len(steps) * LIMITS.compaction_step_rows / 5 == pytest.approx(versions_per_s, rel=0.05)


@pytest.mark.parametrize("is_leader", [True, False])
async def test_a_defragmentation_hurries_the_compaction(tmp_path, monkeypatch, is_leader):
    """Otherwise, on a busy cluster, it would give up waiting and free nothing."""
    always_busy = property(lambda steps: not steps._is_urgent)
    monkeypatch.setattr(compaction_steps.CompactionSteps, "_yields_to_writes", always_busy)
    monkeypatch.setattr(compaction_steps, "YIELD_TO_WRITES_S", math.inf)
    monkeypatch.setattr("raftd.snapshots.defragmenter.COMPACTION_WAIT_S", math.inf)
    puts = rpc_pb2.TxnRequest(success=[{"request_put": {"key": b"%d" % number}} for number in range(128)])
    async with serving(tmp_path, 3) as members:
        member = await members.leader() if is_leader else (await members.followers())[0]
        for _ in range(20):
            revision = (await member.call(KV["Txn"], puts)).header.revision
        async with Client([member.address], timeout=BOUND_S) as client:
            await client.compact(revision)
            await until(lambda: member.node.tables.compacted_revision == revision)
            assert member.node.tables.compaction_pending
            await client.defragment(member.address)
        assert not member.node.tables.compaction_pending
