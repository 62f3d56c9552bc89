"""When a proxy's watches leave their node for a better one."""

import pytest
import trio

from proxyd import config
from proxyd.watch.upstream import MOVE_DELAY_MAX_S, should_leave
from tests.support.waiting import until
from tests.unit.proxyd.fake_watching import EVENTS_PER_FRAGMENT
from tests.unit.proxyd.watching import WatchClient

pytestmark = pytest.mark.interpreted

KEYS = [b"k%03d" % number for number in range(10 * EVENTS_PER_FRAGMENT)]
FRAGMENT_S = MOVE_DELAY_MAX_S / 5


@pytest.mark.parametrize(
    ("node", "watches", "outranked_s", "move_delay_s", "leaves"),
    [
        ("slow", "", 0, 0, True),
        ("slow", "", 2, 3, False),
        ("slow", "", 3, 3, True),
        ("slow", "in a revision", 999, 0, False),
        ("slow", "compacted", 999, 0, False),
        ("unhealthy", "", 0, 0, True),
        ("unhealthy", "", 2, 3, False),
        ("unhealthy", "in a revision", 999, 0, False),
        ("unhealthy", "compacted", 0, 0, True),
        ("lost", "", 2, 3, False),
        ("lost", "in a revision", 0, 0, True),
        ("lost", "in a revision, compacted", 0, 0, True),
    ],
)
def test_the_decision(node, watches, outranked_s, move_delay_s, leaves):
    assert leaves == should_leave(
        outranked_s=outranked_s,
        move_delay_s=move_delay_s,
        is_live=node != "lost",
        is_merely_slow=node == "slow",
        is_in_revision="in a revision" in watches,
        needs_compacted="compacted" in watches,
    )


async def begin_a_slow_deletion(setting, *, from_the_past=False):
    """Return a client, the deletion's revision, and the node that has sent its first fragment."""
    cluster, client = setting.cluster, WatchClient(setting)
    for key in KEYS:
        cluster.write(key)
    await until(lambda: setting.proxy.table.revision == cluster.revision)
    for node in cluster.nodes.values():
        node.watching.events_s = FRAGMENT_S
    revision = cluster.revision + 1
    if from_the_past:
        cluster.erase(*KEYS)
        for _ in range(config.WATCH_RECENT_REVISIONS + 5):
            cluster.write(b"other")
        await until(lambda: setting.proxy.table.revision == cluster.revision)
    await client.create(b"k", b"l", prev_kv=True, start_revision=revision)
    if not from_the_past:
        await trio.sleep(1)
        cluster.erase(*KEYS)
    await trio.sleep(1.5 * FRAGMENT_S)
    nodes = cluster.nodes.values()
    (node,) = [it for it in nodes if any(made.start_revision == revision for made in it.watching.creates)]
    return client, revision, node


def make_the_leader(setting, node):
    setting.cluster.elect(node.member_id, term=2)


def make_lag(setting, node):
    node.behind = 1


def cut_off(setting, node):
    node.leader = 0
    node.tell()


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("outrank", [make_the_leader, make_lag, cut_off])
@pytest.mark.parametrize("from_the_past", [False, True])
async def test_a_revision_that_has_begun_is_finished_at_its_node(
    autojump_clock, setting, from_the_past, outrank
):
    client, revision, node = await begin_a_slow_deletion(setting, from_the_past=from_the_past)
    outrank(setting, node)
    setting.cluster.write(b"other")
    setting.cluster.history.compacted = revision + 1
    await trio.sleep(9 * FRAGMENT_S)
    assert [event.prev_kv.key for event in client.events()] == KEYS
    assert not client.canceled
    assert not node.watching.streams


async def test_watches_move_between_revisions_that_follow_without_a_pause(autojump_clock, setting):
    client, revision, node = await begin_a_slow_deletion(setting)
    make_the_leader(setting, node)
    for key in KEYS:
        setting.cluster.write(key)
    await trio.sleep(8.4 * FRAGMENT_S)
    node.watching.events_s = 0.001
    await trio.sleep(0.2 * FRAGMENT_S)
    assert set(client.revisions()) == {revision}
    assert not node.watching.streams


async def test_a_revision_is_given_up_with_its_node(autojump_clock, setting):
    client, _, node = await begin_a_slow_deletion(setting)
    for other in setting.cluster.nodes.values():
        other.watching.events_s = 0
    node.muted = True
    await trio.sleep(2)
    assert len(client.events()) == len(KEYS)


@pytest.mark.parametrize(
    ("prev_kv", "compacted_after", "stays"),
    [(False, 0, False), (False, 1, True), (True, 0, True), (True, -1, False)],
)
async def test_watches_stay_at_a_slow_node_while_the_others_lack_what_they_need(
    autojump_clock, setting, prev_kv, compacted_after, stays
):
    cluster, client = setting.cluster, WatchClient(setting)
    await client.create(b"k", prev_kv=prev_kv)
    await client.until_revision(cluster.write(b"k"))
    (node,) = [it for it in cluster.nodes.values() if it.watching.streams]
    node.watching.events_s = 5
    revision = cluster.write(b"k")
    await trio.sleep(1)
    cluster.write(b"other")
    cluster.history.compacted = revision + compacted_after
    await trio.sleep(1)
    make_the_leader(setting, node)
    await trio.sleep(1)
    assert bool(node.watching.streams) == stays
    await trio.sleep(5)
    assert client.revisions()[-1] == revision
    assert not client.canceled
    assert not node.watching.streams
