"""A compaction that has to read from the disk leaves time for the other entries."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from raftd.duties import compaction_steps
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
