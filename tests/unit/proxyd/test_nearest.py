"""Reads and watches go to the nearest nodes. n1 leads."""

import random

import pytest
import trio

from proxyd.cluster.nearest import AUTO, EQUALLY_NEAR_S, FOLLOWERS, LEADER_NEARER_S, NEAREST, nearest
from proxyd.cluster.node_view import NodeView
from proxyd.pages.status_page import StatusPage
from proxyd.watch.upstream import Sources
from raftd.serving.transport.local_calls import invoke
from raftd.shared import errors
from raftd.shared.limits import INTERVAL_S
from raftd.shared.pb.rpc_pb2 import RangeRequest


async def place(setting, *round_trips_ms):
    """Set the round trips, and wait until the proxy has forgotten the earlier ones."""
    for node, round_trip_ms in zip(setting.cluster.nodes.values(), round_trips_ms, strict=True):
        node.round_trip_s = round_trip_ms / 1000
    await trio.sleep(2 * INTERVAL_S)


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    monkeypatch.setattr("raftd.serving.transport.round_trips.PINGS_KEPT", 1)
    monkeypatch.setattr("raftd.serving.transport.round_trips.FIRST_PINGS", 1)


async def readers(setting, **options):
    """Return the members that answer the gets of several connections."""
    replies = [await setting.get(b"k", peer=f"client {number}", **options) for number in range(6)]
    return {reply.header.member_id for reply in replies}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("read_from", "round_trips_ms", "chosen"),
    [
        (AUTO, (0.1, 0.1, 0.3), {2, 3}),
        (AUTO, (1, 1, 0.2), {3}),
        (AUTO, (0.1, 2, 2), {2, 3}),
        (AUTO, (0.1, 40, 41), {1}),
        (AUTO, (40, 0.1, 40), {2}),
        (AUTO, (80, 40, 42), {2, 3}),
        (NEAREST, (0.1, 2, 2), {1}),
        (NEAREST, (0.1, 0.1, 2), {1, 2}),
        (FOLLOWERS, (0.1, 40, 80), {2}),
    ],
)
async def test_reads_and_watches_go_to_the_nearest(
    autojump_clock, setting, read_from, round_trips_ms, chosen
):
    proxy = setting.proxy
    proxy.table.read_from = read_from
    await place(setting, *round_trips_ms)
    assert await readers(setting, serializable=True) == chosen
    assert await readers(setting) == chosen
    sources = Sources(proxy.table, proxy.endpoints.links)
    for node in setting.cluster.nodes.values():
        assert sources.has_better_node(node.address) == (node.member_id not in chosen)
    members = (await StatusPage(proxy).status())["members"]
    assert [member["round_trip_s"] * 1000 for member in members] == pytest.approx(round_trips_ms)
    assert {int(member["id"]) for member in members if member["reads"] and member["is_nearest"]} == chosen


async def test_a_lagging_follower_loses_its_reads_until_it_has_caught_up(autojump_clock, setting):
    await place(setting, 40, 0.1, 40)
    assert await readers(setting, serializable=True) == {2}
    setting.cluster.nodes[2].behind = 1
    await trio.sleep(1)
    assert await readers(setting, serializable=True) == {3}
    setting.cluster.nodes[2].behind = 0
    await trio.sleep(1)
    assert await readers(setting, serializable=True) == {2}
    assert setting.cluster.nodes[2].reads[-1].min_revision == setting.cluster.revision


@pytest.mark.parametrize("serializable", [False, True])
@pytest.mark.parametrize("slow", [{2}, {2, 3}])
async def test_no_read_waits_for_a_slow_node(autojump_clock, setting, slow, serializable):
    await place(setting, 0.1, 0.1, 0.1)
    for member in slow:
        setting.cluster.nodes[member].answers_after_s = 3
    for _ in range(20):
        with trio.fail_after(0.2 * len(slow)):
            await readers(setting, serializable=serializable)
        await trio.sleep(0.2)
    for member in slow:
        setting.cluster.nodes[member].answers_after_s = 0
    await trio.sleep(30)
    assert await readers(setting) == {2, 3}


@pytest.mark.parametrize("refusal", [errors.USER_EMPTY, errors.PERMISSION_DENIED_ERROR, errors.COMPACTED])
async def test_no_refusal_waits_for_a_slow_node(autojump_clock, setting, refusal):
    """With authentication on, a refusal is also what /readyz waits for."""
    await place(setting, 2, 0.1, 2)
    setting.cluster.nodes[2].answers_after_s = 3
    for node in setting.cluster.nodes.values():
        node.refusal_of_reads = refusal
    with trio.fail_after(0.3), pytest.raises(errors.Status) as refused:
        await setting.get(b"k")
    assert refusal.matches(refused.value)


async def test_hedging_does_not_double_an_overload(autojump_clock, setting):
    await place(setting, 0.1, 0.1, 0.1)
    nodes = setting.cluster.nodes.values()
    for node in nodes:
        node.deaf = True
    for _ in range(200):
        setting.start(setting.get, b"k", 5)
        await trio.sleep(0.01)
    sent = [flight for view in setting.proxy.table.live_nodes() for flight in view.reads_in_flight]
    assert len(sent) - len(set(sent)) == 2 < len(set(sent)) / 10


async def test_a_list_that_is_slow_everywhere_runs_on_two_nodes_only(autojump_clock, setting):
    await place(setting, 0.1, 0.1, 0.1)
    nodes = setting.cluster.nodes.values()
    for node in nodes:
        node.answers_after_s = 2
    request = RangeRequest(key=b"a", range_end=b"z", limit=10).SerializeToString()
    await invoke(setting.proxy.anonymous.kv.range, request, setting._call(5, {}))
    await trio.sleep(3)
    assert sum(any(read.request == request for read in node.reads) for node in nodes) == 2


async def test_an_overloaded_follower_spills_over(autojump_clock, setting):
    await place(setting, 2, 0.1, 2)
    setting.cluster.nodes[2].answers_after_s = 0.1
    slow = setting.start(setting.get, b"k")
    await trio.sleep(0.01)
    assert await readers(setting) == {3}
    await slow.wait()
    setting.cluster.nodes[2].answers_after_s = 0
    assert await readers(setting) == {2}


async def test_reads_on_a_slow_link_do_not_wait_for_earlier_ones(autojump_clock, setting):
    await place(setting, 40, 40, 40)
    await setting.get(b"k")
    for node in setting.cluster.nodes.values():
        node.deaf = True
    calls = []
    for _ in range(10):
        calls.append(setting.start(setting.get, b"k", 1))
        await trio.sleep(0.001)
    views = setting.proxy.table.live_nodes()
    assert sum(len(view.reads_in_flight) for view in views) == 10
    for call in calls:
        await call.done.wait()
    assert not any(view.reads_in_flight for view in views)


@pytest.mark.parametrize("threshold_s", [EQUALLY_NEAR_S, LEADER_NEARER_S])
def test_noise_around_a_threshold_does_not_change_the_choice(threshold_s):
    leader, near, far = (NodeView(name, round_trip_s=0.0) for name in "abc")
    source, choices = random.Random(1), [frozenset()]
    for _ in range(100):
        far.round_trip_s = threshold_s * source.uniform(0.8, 1.2)
        followers = [near, far] if threshold_s == EQUALLY_NEAR_S else [far]
        if (chosen := nearest(followers, leader, AUTO, choices[-1])) != choices[-1]:
            choices.append(chosen)
    assert len(choices) <= 3
