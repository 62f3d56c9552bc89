"""Standby streams, opened before an election: commands go to the new leader without dialling it first."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from proxyd import config
from tests.proxyd.conftest import Setting

STREAMS = 2
"""To each node: one for reads and one for commands."""


@pytest.fixture
async def ready(setting: Setting) -> Setting:
    await until_all_stand(setting)
    return setting


async def until_all_stand(setting: Setting) -> None:
    await setting.until(lambda: all(node.streams == STREAMS for node in setting.cluster.nodes.values()))


def accept_nothing_new(setting: Setting) -> None:
    for node in setting.cluster.nodes.values():
        node.accepts = trio.Event()


async def test_a_new_leader_need_not_be_dialled(autojump_clock: MockClock, ready: Setting) -> None:
    accept_nothing_new(ready)
    ready.cluster.elect(2, term=2)
    before = trio.current_time()
    assert (await ready.put(b"k", 1.0)).header.member_id == 2
    assert trio.current_time() == before


async def test_unanswered_commands_move_to_the_new_leader(autojump_clock: MockClock, ready: Setting) -> None:
    """Hazard 87."""
    await ready.put(b"first")
    ready.cluster.nodes[1].forgets_replies = True
    put = ready.start(ready.put, b"k")
    await ready.until(lambda: len(ready.cluster.executed) == 2)
    accept_nothing_new(ready)
    ready.cluster.elect(3, term=2, told=(2, 3))
    assert (await put.wait()).header.member_id == 3
    assert len(ready.cluster.executed) == 2


async def test_resent_commands_are_not_resent_twice(autojump_clock: MockClock, ready: Setting) -> None:
    """Its node may still be busy with commands that have gone elsewhere since."""
    await ready.put(b"first")
    accept_nothing_new(ready)
    ready.cluster.elect(2, term=2)
    await ready.put(b"second")
    ready.cluster.elect(1, term=3)
    put = ready.start(ready.put, b"third")
    await trio.sleep(2 * config.REDIAL_S)
    assert not put.done.is_set()
    ready.cluster.nodes[1].accepts.set()
    assert (await put.wait()).header.member_id == 1


async def test_a_standby_stream_is_replaced_once_it_is_used(
    autojump_clock: MockClock, ready: Setting
) -> None:
    for term in range(2, 12):
        ready.cluster.elect(term % 3 + 1, term)
        await ready.put(b"k")
        await trio.sleep(2 * config.REDIAL_S)
        assert [node.streams for node in ready.cluster.nodes.values()] == [STREAMS] * 3


async def test_one_that_breaks_is_replaced_after_a_pause(autojump_clock: MockClock, ready: Setting) -> None:
    """Hazard 95."""
    node = ready.cluster.nodes[2]
    dials, before = node.dials, trio.current_time()
    node.break_sessions()
    await wait_all_tasks_blocked()
    assert node.dials == dials
    await until_all_stand(ready)
    assert trio.current_time() - before >= config.REDIAL_S * config.REDIAL_JITTER[0]
    accept_nothing_new(ready)
    ready.cluster.elect(2, term=2)
    assert (await ready.put(b"k", 1.0)).header.member_id == 2


async def test_the_leader_is_dialled_again_where_dialling_it_hangs(
    autojump_clock: MockClock, ready: Setting
) -> None:
    node = ready.cluster.nodes[2]
    accept_nothing_new(ready)
    node.break_sessions()
    await trio.sleep(2 * config.REDIAL_S)
    node.accepts = trio.Event()
    node.accepts.set()
    ready.cluster.elect(2, term=2)
    before = trio.current_time()
    assert (await ready.put(b"k", 1.0)).header.member_id == 2
    assert trio.current_time() == before


async def test_a_node_that_is_silent_keeps_no_stream(autojump_clock: MockClock, ready: Setting) -> None:
    node = ready.cluster.nodes[3]
    node.muted = True
    await ready.until(lambda: node.streams == 0)
    node.muted = False
    await until_all_stand(ready)
