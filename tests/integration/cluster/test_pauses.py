"""A server that was paused blames nobody for the silence. `tests/unit/shared/admission/test_stalls.py` pauses
each phase of a connection."""

import ast
from pathlib import Path

import pytest
import structlog
import trio
import trio.testing

from raftd.shared.budgets import STALL_S
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.tasks.awake_clock import Timeout, sleep_awake
from raftd.shared.transport.client.channel import connect
from tests.support.methods import KV, LEASE, WATCH
from tests.support.nodes.users import responses_until
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S, let_pass

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_watches_leases_and_links_outlast_a_pause(tmp_path, via):
    async with a_server(tmp_path, via) as (address, _), connect(address, isolated=True) as channel:
        lease = await channel.unary(LEASE["LeaseGrant"], rpc.LeaseGrantRequest(TTL=STALL_S), timeout=BOUND_S)
        async with channel.stream(WATCH) as stream:
            await stream.send(rpc.WatchRequest(create_request={"key": b"k"}))
            await responses_until(stream, lambda response: response.created)
            with structlog.testing.capture_logs() as log:
                trio.lowlevel.current_clock().pause(10 * STALL_S)
                await trio.testing.wait_all_tasks_blocked()
                await channel.unary(KV["Put"], rpc.PutRequest(key=b"k", lease=lease.ID), timeout=BOUND_S)
                await responses_until(stream, lambda response: response.events)
        left = await channel.unary(LEASE["LeaseTimeToLive"], rpc.LeaseTimeToLiveRequest(ID=lease.ID))
        assert left.TTL > 0
        assert not {line["event"] for line in log} & {"node down", "leases expired"}


@pytest.mark.parametrize("paused_at", [0, 0.1, 0.2, 0.29])
async def test_a_pause_takes_little_from_a_timeout_and_adds_nothing(mock_clock, nursery, paused_at):
    ended_at = []

    async def wait():
        await sleep_awake(0.3)
        ended_at.append(trio.current_time())

    nursery.start_soon(wait)
    await let_pass(mock_clock, paused_at)
    mock_clock.jump(100)
    await let_pass(mock_clock, 1)
    assert 0.3 * 3 / 4 - 0.05 - 1e-6 <= ended_at[0] - 100 <= 0.3


async def test_without_a_pause_a_timeout_is_exact(autojump_clock):
    with Timeout(7) as timeout:
        await trio.sleep(5)
        timeout.restart(0.3)
        await trio.sleep_forever()
    assert trio.current_time() == pytest.approx(5.3)


def test_no_timer_of_trio_waits_for_a_stall():
    """It would count the process's own pause."""
    timers = {"move_on_after", "fail_after"}
    for folder in ("raftd/shared", "proxyd"):
        for path in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in timers:
                    assert not any(name in ast.unparse(node) for name in ("STALL_S", "CONNECT_S")), path
