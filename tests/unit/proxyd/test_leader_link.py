"""Commands go to a new leader on the connection that the proxy has already."""

import trio
from trio.testing import wait_all_tasks_blocked

from proxyd import config
from raftd.shared.limits import RETRY_S
from tests.support.waiting import until


async def test_a_new_leader_need_not_be_dialled(autojump_clock, setting):
    await setting.put(b"first")
    dials = [node.dials for node in setting.cluster.nodes.values()]
    before = trio.current_time()
    for term in range(2, 12):
        setting.cluster.elect(term % 3 + 1, term)
        assert (await setting.put(b"k", 1.0)).header.member_id == term % 3 + 1
    assert trio.current_time() - before < RETRY_S
    assert [node.dials for node in setting.cluster.nodes.values()] == dials
    await wait_all_tasks_blocked()
    assert sum(node.streams for node in setting.cluster.nodes.values()) == 3 + 1, "for reads, and commands"


async def test_unanswered_commands_move_to_the_new_leader(autojump_clock, setting):
    """Hazard 87."""
    await setting.put(b"first")
    setting.cluster.nodes[1].forgets_replies = True
    put = setting.start(setting.put, b"k")
    await until(lambda: len(setting.cluster.executed) == 2)
    setting.cluster.elect(3, term=2, told=(2, 3))
    assert (await put.wait()).header.member_id == 3
    assert len(setting.cluster.executed) == 2


async def test_a_stream_that_breaks_is_replaced_after_a_pause(autojump_clock, setting):
    """Hazard 95."""
    await setting.put(b"first")
    before = trio.current_time()
    setting.cluster.nodes[1].break_sessions()
    await setting.put(b"k")
    assert trio.current_time() - before >= RETRY_S * config.REDIAL_JITTER[0]


async def test_a_node_that_is_silent_keeps_no_stream(autojump_clock, setting):
    node = setting.cluster.nodes[3]
    node.muted = True
    await until(lambda: node.streams == 0)
    node.muted = False
    await until(lambda: node.streams == 1)
