"""Watches through the proxy: shared at the node, resumed over failures, never back in time."""

import math
from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from proxyd import config
from proxyd.watch.events import EventBatch, Part
from proxyd.watch.feed import CacheSize, ClientWatch, Feed
from proxyd.watch.upstream import LOST_TEXT, MOVE_DELAY_MAX_S
from raftd.shared.errors import NO_ANSWER
from raftd.shared.limits import ATTEMPT_S, INTERVAL_S
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting
from tests.unit.proxyd.fake_nodes import FakeNode
from tests.unit.proxyd.watching import WatchClient

pytestmark = pytest.mark.interpreted


class Reader:
    def __init__(self, drive, move_delay_s=0.0):
        self.drive, self.move_delay_s = drive, move_delay_s

    def is_in_revision(self):
        return False

    def survives_compaction(self, revision):
        return True


def serving(setting: Setting) -> list[FakeNode]:
    """The nodes that have a watch stream of the proxy."""
    return [node for node in setting.cluster.nodes.values() if node.watching.streams]


def creates(setting: Setting) -> list[WatchCreateRequest]:
    return [create for node in setting.cluster.nodes.values() for create in node.watching.creates]


async def test_many_clients_share_one_watch_at_a_follower(
    autojump_clock: MockClock, setting: Setting
) -> None:
    clients = [WatchClient(setting) for _ in range(20)]
    for client in clients:
        await client.create(b"a", b"b")
    revision = setting.cluster.write(b"a1")
    for client in clients:
        await client.until_revision(revision)
    assert len(creates(setting)) == 1
    assert [node.member_id in (2, 3) for node in serving(setting)] == [True]


async def test_distinct_ranges_share_one_stream(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    for number in range(10):
        await client.create(b"k%d" % number)
    revision = setting.cluster.write(b"k7")
    await client.until_revision(revision, watch_id=7)
    assert len(creates(setting)) == 10
    assert [len(node.watching.streams) for node in serving(setting)] == [1]


async def test_progress_is_requested_together_with_a_new_feed(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """A request that waited for the node's confirmation would cost the node a second ReadIndex round."""
    for node in setting.cluster.nodes.values():
        node.watching.holds_creates = node.watching.holds_progress = True
    await WatchClient(setting).create(b"a")
    await wait_all_tasks_blocked()
    assert [node.watching.progress_requests for node in serving(setting)] == [1]


async def test_the_last_client_to_leave_ends_the_watch(autojump_clock: MockClock, setting: Setting) -> None:
    first, second = WatchClient(setting), WatchClient(setting)
    await first.create(b"a")
    await second.create(b"a")
    await wait_all_tasks_blocked()
    first.leave()
    await wait_all_tasks_blocked()
    assert [len(stream.watches) for node in serving(setting) for stream in node.watching.streams] == [1]
    await second.cancel(0)
    await until(lambda: second.canceled)
    await wait_all_tasks_blocked()
    assert [len(stream.watches) for node in serving(setting) for stream in node.watching.streams] == [0]
    assert setting.proxy.anonymous.shared_watches.watches == 0


async def test_filters_are_each_clients_own(autojump_clock: MockClock, setting: Setting) -> None:
    plain, no_put, no_delete = (WatchClient(setting) for _ in range(3))
    await plain.create(b"a")
    await no_put.create(b"a", filters=[WatchCreateRequest.NOPUT])
    await no_delete.create(b"a", filters=[WatchCreateRequest.NODELETE])
    put, erased = setting.cluster.write(b"a"), setting.cluster.erase(b"a")
    await plain.until_revision(erased)
    assert plain.revisions() == [put, erased]
    assert no_put.revisions() == [erased]
    assert no_delete.revisions() == [put]
    assert len(creates(setting)) == 1


async def test_previous_values_only_to_those_who_asked(autojump_clock: MockClock, setting: Setting) -> None:
    """A later watcher that asks for them does not affect the others, and no event is lost."""
    plain, previous = WatchClient(setting), WatchClient(setting)
    await plain.create(b"a")
    setting.cluster.write(b"a", b"1")
    await previous.create(b"a", prev_kv=True)
    revision = setting.cluster.write(b"a", b"2")
    await previous.until_revision(revision)
    await plain.until_revision(revision)
    assert [event.prev_kv.value for event in previous.events()] == [b"1"]
    assert not any(event.HasField("prev_kv") for event in plain.events())
    assert plain.revisions() == [revision - 1, revision]


async def test_the_past_comes_first_and_then_the_shared_watch(
    autojump_clock: MockClock, setting: Setting
) -> None:
    revisions = [setting.cluster.write(b"a", b"%d" % number) for number in range(50)]
    setting.cluster.revision += config.WATCH_RECENT_REVISIONS
    setting.cluster.write(b"elsewhere")
    await trio.sleep(0.2)  # until the table has heard
    live, past = WatchClient(setting), WatchClient(setting)
    await live.create(b"a")
    await past.create(b"a", start_revision=revisions[10])
    await past.until_revision(revisions[-1])
    await until(lambda: len(setting.proxy.anonymous.shared_watches._feeds[b"a", b""].members) == 2)
    revision = setting.cluster.write(b"a")
    await past.until_revision(revision)
    await live.until_revision(revision)
    assert past.revisions() == [*revisions[10:], revision]
    assert live.revisions() == [revision]
    await wait_all_tasks_blocked()
    assert sum(len(node.watching.streams) for node in serving(setting)) == 1


async def test_a_catch_up_meets_the_feed_while_events_come(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 41: nothing lost and nothing doubled where the two meet."""
    first = [setting.cluster.write(b"a") for _ in range(10)]
    setting.cluster.revision += config.WATCH_RECENT_REVISIONS
    setting.cluster.write(b"elsewhere")
    await trio.sleep(0.2)
    live = WatchClient(setting)
    await live.create(b"a")
    clients = []
    written = list(first)
    for _ in range(30):
        client = WatchClient(setting)
        clients.append(client)
        await client.create(b"a", start_revision=first[0])
        written += [setting.cluster.write(b"a") for _ in range(3)]
    for client in clients:
        await client.until_revision(written[-1])
        assert client.revisions() == written


async def test_a_start_a_little_back_needs_no_catch_up(autojump_clock: MockClock, setting: Setting) -> None:
    """The usual case: read, then watch from the next revision."""
    live, late = WatchClient(setting), WatchClient(setting)
    await live.create(b"a")
    revisions = [setting.cluster.write(b"a") for _ in range(5)]
    await live.until_revision(revisions[-1])
    await late.create(b"a", start_revision=revisions[2])
    await late.until_revision(revisions[-1])
    assert late.revisions() == revisions[2:]
    assert setting.proxy.anonymous.shared_watches.catch_ups == 0


async def test_cached_events_that_are_compacted_are_not_delivered(
    autojump_clock: MockClock, setting: Setting
) -> None:
    live, late = WatchClient(setting), WatchClient(setting)
    await live.create(b"a")
    revisions = [setting.cluster.write(b"a") for _ in range(5)]
    await live.until_revision(revisions[-1])
    setting.cluster.history.compacted = revisions[3]
    await until(lambda: setting.proxy.table.compacted_revision == revisions[3])
    await late.create(b"a", start_revision=revisions[2])
    await until(lambda: late.canceled)
    assert [reply.compact_revision for reply in late.canceled] == [revisions[3]]
    await late.create(b"a", start_revision=revisions[3])
    await late.until_revision(revisions[-1], 1)
    assert late.revisions(1) == revisions[3:]
    assert not live.canceled


async def test_a_start_in_the_future_waits(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a", start_revision=5)
    for _ in range(5):
        setting.cluster.write(b"a")
    await client.until_revision(6)
    assert client.revisions() == [5, 6]


async def test_resumes_on_another_node_where_the_first_one_broke_off(
    autojump_clock: MockClock, setting: Setting
) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    written = []
    for _ in range(10):
        written += [setting.cluster.write(b"a") for _ in range(3)]
        await client.until_revision(written[-1])
        (node,) = serving(setting)
        node.kill()
        written += [setting.cluster.write(b"a") for _ in range(3)]
        await client.until_revision(written[-1])
        node.up = True
        await until(lambda: len(setting.proxy.endpoints.links) == 3)
    assert client.revisions() == written
    assert not client.canceled


async def test_a_change_of_leader_moves_the_watch_off_the_new_leader(
    autojump_clock: MockClock, setting: Setting
) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    await wait_all_tasks_blocked()
    (follower,) = serving(setting)
    setting.cluster.elect(follower.member_id, term=2)
    await until(lambda: serving(setting) and follower not in serving(setting))
    revision = setting.cluster.write(b"a")
    await client.until_revision(revision)
    assert client.revisions() == [revision]


async def test_a_follower_that_hears_no_leader_serves_no_watches(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """It is alive, but its events have stalled."""
    client = WatchClient(setting)
    await client.create(b"a")
    await wait_all_tasks_blocked()
    (cut_off,) = serving(setting)
    cut_off.watching.frozen = True
    cut_off.leader = 0
    cut_off.tell()
    revision = setting.cluster.write(b"a")
    await client.until_revision(revision)
    assert cut_off not in serving(setting)


async def patient_client(setting, *, is_caught_up):
    """Return a client whose proxy has the longest delay for leaving its node, and that node."""
    for node in setting.cluster.nodes.values():
        node.watching.holds_progress = not is_caught_up
    setting.proxy.anonymous.shared_watches.upstream.move_delay_s = MOVE_DELAY_MAX_S
    client = WatchClient(setting)
    await client.create(b"a")
    await client.until_revision(setting.cluster.write(b"a"))
    await wait_all_tasks_blocked()
    (node,) = serving(setting)
    return client, node


async def seconds_until_an_event(setting, client):
    began_at = trio.current_time()
    await client.until_revision(setting.cluster.write(b"a"))
    return trio.current_time() - began_at


@pytest.mark.parametrize("has_new_watch", [False, True])
@pytest.mark.parametrize("is_caught_up", [True, False])
async def test_the_move_delay_lasts_until_a_node_has_caught_the_watches_up(
    autojump_clock, setting, is_caught_up, has_new_watch
):
    client, stalled = await patient_client(setting, is_caught_up=is_caught_up)
    stalled.watching.frozen = True
    if has_new_watch:
        await WatchClient(setting).create(b"other")
        await wait_all_tasks_blocked()
    stalled.leader = 0
    stalled.tell()
    expected_s = 0 if is_caught_up else MOVE_DELAY_MAX_S
    assert await seconds_until_an_event(setting, client) == pytest.approx(expected_s, abs=1)


async def test_catching_up_ends_a_move_delay_that_is_already_running(autojump_clock, setting):
    client, stalled = await patient_client(setting, is_caught_up=False)
    stalled.leader = 0
    stalled.tell()
    await wait_all_tasks_blocked()
    stalled.watching.release_progress()
    await wait_all_tasks_blocked()
    stalled.watching.frozen = True
    assert await seconds_until_an_event(setting, client) < 1


async def test_the_next_node_may_be_behind(autojump_clock: MockClock, setting: Setting) -> None:
    """Hazard 40: no node delivers an event that the client has already seen."""
    client = WatchClient(setting)
    await client.create(b"a")
    written = [setting.cluster.write(b"a") for _ in range(6)]
    await client.until_revision(written[-1])
    (node,) = serving(setting)
    for other in setting.cluster.nodes.values():
        if other is not node:
            other.revision = written[2]
    node.kill()
    await until(lambda: serving(setting))
    for other in setting.cluster.nodes.values():
        other.revision = None
    written.append(setting.cluster.write(b"a"))
    await client.until_revision(written[-1])
    assert client.revisions() == written
    headers = [response.header.revision for response in client.received]
    assert headers == sorted(headers)


async def test_an_idle_watch_survives_a_compaction(autojump_clock: MockClock, setting: Setting) -> None:
    """It has missed nothing, so a resumption from long ago must not end it."""
    client = WatchClient(setting)
    await client.create(b"a")
    for _ in range(100):
        setting.cluster.write(b"other")
    await trio.sleep(2 * INTERVAL_S)
    setting.cluster.history.compacted = setting.cluster.revision
    (node,) = serving(setting)
    node.kill()
    revision = setting.cluster.write(b"a")
    await client.until_revision(revision)
    assert not client.canceled


async def test_a_compaction_that_took_unseen_events_ends_the_watch(
    autojump_clock: MockClock, setting: Setting
) -> None:
    behind, ahead = WatchClient(setting), WatchClient(setting)
    await behind.create(b"a")
    await wait_all_tasks_blocked()
    for node in setting.cluster.nodes.values():
        node.watching.frozen = True
    for _ in range(10):
        setting.cluster.write(b"a")
    await ahead.create(b"a", start_revision=setting.cluster.revision + 1)
    setting.cluster.history.compacted = setting.cluster.revision
    for node in setting.cluster.nodes.values():
        node.watching.frozen = False
        node.watching.changed()
    await until(lambda: behind.canceled)
    assert behind.canceled[0].compact_revision == setting.cluster.revision
    assert behind.canceled[0].cancel_reason == ""
    revision = setting.cluster.write(b"a")
    await ahead.until_revision(revision)
    assert ahead.revisions() == [revision]


async def test_all_events_of_a_revision_come_together(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a", b"b")
    for key in (b"a1", b"a2", b"a3"):
        setting.cluster.write(key)
    revision = setting.cluster.erase(b"a1", b"a2", b"a3")
    await client.until_revision(revision)
    last = [response for response in client.received if response.events][-1]
    assert [event.type for event in last.events][-3:] == [Event.DELETE] * 3


async def test_idle_watches_cause_no_requests_to_nodes(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    await trio.sleep(2 * INTERVAL_S)
    before = sum(node.watching.progress_requests for node in setting.cluster.nodes.values())
    await trio.sleep(20 * INTERVAL_S)
    assert sum(node.watching.progress_requests for node in setting.cluster.nodes.values()) == before


async def test_progress_is_not_about_a_watch_that_the_node_has_yet_to_take(
    autojump_clock: MockClock, setting: Setting
) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    await wait_all_tasks_blocked()
    (node,) = serving(setting)
    node.watching.holds_creates = True
    await client.create(b"b")
    revision = setting.cluster.write(b"b")
    await client.ask_progress()
    await trio.sleep(3 * INTERVAL_S)
    assert node.watching.progress_requests > 0
    assert client.progress == []
    node.watching.release_creates()
    await client.until_revision(revision, watch_id=1)
    await until(lambda: client.progress)
    assert client.received[-1].watch_id == -1


class Shown:
    """The sink of a watch, in a feed without a proxy around it."""

    def __init__(self) -> None:
        self.has_capacity = True
        self.shown: list[int] = []
        self.is_paused = False

    def put_events(self, watch: ClientWatch, encoded: Sequence[bytes], last: int) -> None:
        for event in encoded:
            self.shown += [event.kv.mod_revision for event in WatchResponse.FromString(event).events]

    def has_capacity_for(self, size_bytes: int) -> bool:
        return self.has_capacity

    def put_to_all(self, watches: Sequence[ClientWatch], encoded: Sequence[bytes], last: int) -> None:
        for watch in watches:
            self.put_events(watch, encoded, last)

    def on_paused(self, watch: ClientWatch) -> None:
        self.is_paused = True

    def on_compacted(self, watch: ClientWatch, compact_revision: int) -> None:
        raise AssertionError("nothing is compacted here")


def put(revision: int) -> Event:
    return Event(kv=KeyValue(key=b"a", mod_revision=revision))


def test_a_node_that_repeats_itself_changes_nothing() -> None:
    """Neither for the existing watchers, nor in the cache for later ones."""
    feed = Feed((b"a", b""), 1, CacheSize(), prev_kv=False)
    early, late = Shown(), Shown()
    feed.join(ClientWatch(early, 0, feed.key_range, 1))
    feed.deliver(EventBatch([Part(WatchResponse(events=[put(1), put(2)]))]))
    feed.deliver(EventBatch([Part(WatchResponse(events=[put(1), put(2), put(3)]))]))
    feed.deliver(EventBatch([Part(WatchResponse(events=[put(2)]))]))
    assert feed.next_revision == 4
    feed.join(ClientWatch(late, 0, feed.key_range, 1))
    assert early.shown == late.shown == [1, 2, 3]


def test_a_paused_watch_remembers_how_far_its_feed_had_come() -> None:
    """A compaction of revisions without events in its range must not cancel it."""
    feed = Feed((b"a", b""), 1, CacheSize(), prev_kv=False)
    sink = Shown()
    watch = ClientWatch(sink, 0, feed.key_range, 1)
    feed.join(watch)
    feed.on_progress(100)
    sink.has_capacity = False
    feed.deliver(EventBatch([Part(WatchResponse(events=[put(105)]))]))
    assert sink.is_paused
    assert watch.feed is None
    assert watch.next_revision == 101


async def test_a_node_that_is_lost_after_it_was_chosen(autojump_clock: MockClock, setting: Setting) -> None:
    """The proxy waits a moment before it asks the same node again; by then there may be no link to it."""
    sources = setting.proxy.anonymous.shared_watches.upstream._sources
    chosen = sources.choose()
    assert chosen is not None
    for node in setting.cluster.nodes.values():
        node.kill()
    await until(lambda: not setting.proxy.endpoints.links)
    assert not await sources.use(chosen, Reader(drive=None))


@pytest.mark.parametrize("move_delay_s", [0, 5])
async def test_a_node_is_left_when_another_one_has_been_better_for_a_while(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch, move_delay_s: int
) -> None:
    """A node that is collecting a million events looks unhealthy for some seconds, and the next one would
    start over."""
    sources = setting.proxy.anonymous.shared_watches.upstream._sources
    chosen = sources.choose()
    assert chosen is not None
    monkeypatch.setattr(sources, "has_better_node", lambda address: True)
    began_at = trio.current_time()

    async def drive(*_):
        await trio.sleep_forever()

    await sources.use(chosen, Reader(drive, move_delay_s))
    assert trio.current_time() - began_at == pytest.approx(move_delay_s, abs=0.11)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("order_of_tasks", range(4))  # the seed follows from a test's name
@pytest.mark.parametrize("from_the_past", [False, True])
async def test_a_watch_is_not_carried_from_node_to_node_if_each_is_lost(
    autojump_clock: MockClock, setting: Setting, from_the_past: bool, order_of_tasks: int
) -> None:
    """The first lost node may be chance and the second confirms it, so the third is spared. Other watches
    continue."""
    other, poisonous = WatchClient(setting), WatchClient(setting)
    await other.create(b"a")
    nodes = setting.cluster.nodes.values()
    for node in nodes:
        node.watching.killed_by = b"poison"
    for _ in range(config.WATCH_RECENT_REVISIONS + 5 if from_the_past else 1):
        setting.cluster.write(b"b")
    await until(lambda: setting.proxy.anonymous.shared_watches.known_revision == setting.cluster.revision)
    await poisonous.create(b"poison", start_revision=1 if from_the_past else 0)
    await until(lambda: poisonous.canceled)
    assert [it.cancel_reason for it in poisonous.canceled] == [LOST_TEXT]
    assert [node.up for node in nodes].count(False) == config.WATCH_LOST_NODES_MAX
    await other.until_revision(setting.cluster.write(b"a"))
    assert not other.canceled


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("last_dies_after_s", [0.0, 0.01])
@pytest.mark.parametrize("from_the_past", [False, True])
async def test_no_watch_is_blamed_when_all_nodes_die(
    autojump_clock, setting, from_the_past, last_dies_after_s
):
    """Each of two nodes dies just as it gets the watch, and then the third."""
    client, nodes = WatchClient(setting), setting.cluster.nodes.values()
    for node in nodes:
        node.watching.killed_by = b"key"
    for _ in range(config.WATCH_RECENT_REVISIONS + 5 if from_the_past else 1):
        setting.cluster.write(b"b")
    await until(lambda: setting.proxy.anonymous.shared_watches.known_revision == setting.cluster.revision)
    await client.create(b"key", start_revision=1 if from_the_past else 0)
    await until(lambda: sum(node.up for node in nodes) == 1)
    await trio.sleep(last_dies_after_s)
    for node in nodes:
        node.kill()
    await trio.sleep(1)
    for node in nodes:
        node.watching.killed_by, node.up = b"", True
    await client.until_revision(setting.cluster.write(b"key"))
    assert not client.canceled


async def test_a_watch_that_no_node_can_serve(autojump_clock: MockClock, setting: Setting) -> None:
    """The node reports the reason, and the other nodes would fail in the same way."""
    other, broken = WatchClient(setting), WatchClient(setting)
    await other.create(b"a")
    for node in setting.cluster.nodes.values():
        node.watching.fails_for = b"broken"
    await broken.create(b"broken")
    await until(lambda: broken.canceled)
    assert "unexpected" in broken.canceled[0].cancel_reason
    await other.until_revision(setting.cluster.write(b"a"))
    assert not other.canceled


@pytest.mark.parametrize("notices", ["the leader table", "the connection"])
async def test_a_node_that_stalls_is_not_taken_for_one_that_has_crashed(autojump_clock, setting, notices):
    await WatchClient(setting).create(b"a")
    sources = setting.proxy.anonymous.shared_watches.sources
    view = sources.choose()

    async def stall(*_):
        if notices == "the connection":
            raise NO_ANSWER.status()
        setting.cluster.nodes[view.member_id].muted = True
        await until(lambda: not view.live)

    assert not await sources.use(view, Reader(stall, math.inf))


async def test_a_watch_that_is_created_during_an_election_begins_after_all_writes(autojump_clock, setting):
    cluster, client = setting.cluster, WatchClient(setting)
    await setting.put(b"first")
    for node in cluster.nodes.values():
        node.revision = cluster.revision
    written = cluster.write(b"a")  # acknowledged through another proxy
    cluster.elect(0, term=2)
    await until(lambda: setting.proxy.table.leader is None)
    creation = setting.start(client.create, b"a")
    await trio.sleep(ATTEMPT_S / 4)
    for node in cluster.nodes.values():
        node.revision = None
    cluster.elect(2, term=3)
    assert (await creation.wait()).header.revision == written
