"""A compaction leaves time for the other entries, unless it is urgent."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from raftd.duties import compaction_steps
from raftd.kv.limits import LIMITS
from raftd.node.write_gates import WriteGates
from raftd.shared import errors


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
        (1000, None, 10_000),
        (20_000, None, 26_700),
        (60_000, None, 80_000),
        (1000, "overtaken", 10_000),
        *((1000, trouble, 85_000) for trouble in ("alarm", "stall", "short of space", "huge entry")),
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
        node.follow.call_args.args[0](None, applied)

    steps, gates = [], WriteGates()
    node = Mock(reserve=AsyncMock(), soft_state_changed=trio.Event(), gates=gates)
    node.tables.compaction_pending = True
    monkeypatch.setattr(compaction_steps, "execute", execute)
    compaction = compaction_steps.CompactionSteps(node)
    apply(None if trouble == "huge entry" else 0, compacted_revision=4 if trouble == "overtaken" else 5)
    gates.lacks_space = trouble == "alarm"
    gates.stall_writes(trouble == "stall")
    if trouble == "short of space":
        compaction.hurry()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(compaction.run)
        for _ in range(1000):
            await trio.sleep(0.001)
            apply(writes_per_s // 1000)
        nursery.cancel_scope.cancel()
    assert len(steps) * LIMITS.compaction_step_rows == pytest.approx(versions_per_s, rel=0.05)
