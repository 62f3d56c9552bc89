"""The clocks of all machines jump by years: no lease ends early or late, no read is stale, and no history
goes (hazard 83)."""

import time
from pathlib import Path

import pytest
import trio

from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV, LEASE
from tests.support.nodes.calls import grant, keep_alive, time_to_live
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S

YEARS_S = 10 * 365 * 86_400


@pytest.fixture
def jump(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Seconds that the time of day is off."""
    off = [0.0]
    real, real_ns = time.time, time.time_ns
    monkeypatch.setattr(time, "time", lambda: real() + off[0])
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + int(off[0]) * 1_000_000_000)
    return off


@pytest.mark.slow
async def test_jumps_of_the_clock(tmp_path: Path, jump: list[float]) -> None:
    async with serving(tmp_path, 3, auto_compaction_retention="1h") as members:
        leader, followers = await members.leader(), await members.followers()
        await grant(leader, 60, 1)
        for round_, seconds in enumerate((YEARS_S, -YEARS_S, 0)):
            jump[0] = seconds
            await grant(leader, 2, 100 + round_)
            value = b"%d" % round_
            await leader.call(KV["Put"], rpc_pb2.PutRequest(key=b"k", value=value, lease=1))
            for member in (leader, *followers):
                assert await member.get(b"k") == value
                assert 50 < (await time_to_live(member, 1)).TTL <= 60
            assert [it.TTL for it in await keep_alive(followers[0], 1)] == [60]
        with trio.fail_after(BOUND_S):
            while len((await leader.call(LEASE["LeaseLeases"], rpc_pb2.LeaseLeasesRequest())).leases) > 1:
                pass
        assert (await time_to_live(leader, 1)).TTL > 50, "only those of 2 s have ended"
        assert leader.node.tables.compacted_revision < 0
