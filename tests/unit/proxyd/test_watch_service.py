"""etcd's Watch protocol as the proxy speaks it, and what becomes of a client that reads slowly."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from proxyd import config
from proxyd.routing.reads import Reads
from raftd.serving.frontend.watch_rules import DUPLICATE_ID_TEXT, EMPTY_RANGE_TEXT, refusal_text
from raftd.shared import budgets, errors, limits
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, REQUEST_BYTES_MAX
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting
from tests.unit.proxyd.fake_watching import FakeWatchStream
from tests.unit.proxyd.watching import WatchClient

pytestmark = pytest.mark.interpreted

NOTIFY_S = 20.0


async def test_created_comes_first_with_the_present_revision(
    autojump_clock: MockClock, setting: Setting
) -> None:
    for _ in range(5):
        setting.cluster.write(b"a")
    client = WatchClient(setting)
    reply = await client.create(b"a")
    assert (reply.watch_id, reply.created, reply.canceled) == (0, True, False)
    assert reply.header.revision == setting.cluster.revision
    assert reply.header.cluster_id == setting.cluster.cluster_id
    assert (reply.header.member_id, reply.header.raft_term) == (1, 1)
    revision = setting.cluster.write(b"a")
    await client.until_revision(revision)
    assert client.received[0] is reply
    assert client.revisions() == [revision]


async def test_from_now_on_shows_nothing_from_before(autojump_clock: MockClock, setting: Setting) -> None:
    """Writes from before the watch request are not delivered, even if the node has not reported them yet."""
    first, second = WatchClient(setting), WatchClient(setting)
    await first.create(b"a")
    await wait_all_tasks_blocked()
    for node in setting.cluster.nodes.values():
        node.watching.frozen = True
    before = setting.cluster.write(b"a")
    reply = await second.create(b"a")
    assert reply.header.revision == before
    for node in setting.cluster.nodes.values():
        node.watching.frozen = False
        node.watching.changed()
    after = setting.cluster.write(b"a")
    await second.until_revision(after)
    assert second.revisions() == [after]
    assert first.revisions() == [before, after]


async def test_new_watches_share_a_read_of_the_revision_but_never_one_in_flight(
    autojump_clock, setting, monkeypatch
):
    execute, may_answer, revisions = Reads.execute, trio.Event(), []

    async def answer_late(reads, *arguments, **options):
        result = await execute(reads, *arguments, **options)
        await may_answer.wait()
        return result

    async def create():
        revisions.append((await WatchClient(setting).create(b"a")).header.revision)

    await WatchClient(setting).create(b"a")
    monkeypatch.setattr(Reads, "execute", answer_late)
    for node in setting.cluster.nodes.values():
        node.muted = node.watching.frozen = True  # only a read can tell the proxy of the write
        node.reads.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(create)
        await wait_all_tasks_blocked()
        written = setting.cluster.write(b"a")
        for _ in range(5):
            nursery.start_soon(create)
        await wait_all_tasks_blocked()
        may_answer.set()
    assert sorted(revisions) == [written - 1] + [written] * 5
    assert sum(len(node.reads) for node in setting.cluster.nodes.values()) == 2


async def test_ids_are_counted_or_chosen(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    assert (await client.create(b"a")).watch_id == 0
    assert (await client.create(b"a", watch_id=1)).watch_id == 1
    assert (await client.create(b"a", watch_id=7)).watch_id == 7
    assert (await client.create(b"a")).watch_id == 2
    refused = await client.create(b"a", watch_id=7)
    assert (refused.watch_id, refused.created, refused.canceled) == (-1, True, True)
    assert refused.cancel_reason == DUPLICATE_ID_TEXT
    revision = setting.cluster.write(b"a")
    for watch_id in (0, 1, 2, 7):
        await client.until_revision(revision, watch_id)
        assert client.revisions(watch_id) == [revision]


@pytest.mark.parametrize(
    ("key", "range_end", "fields", "reason"),
    [
        (b"b", b"a", {}, EMPTY_RANGE_TEXT),
        (b"a", b"a", {}, EMPTY_RANGE_TEXT),
        (b"a", b"", {"start_revision": -1}, errors.COMPACTED[1]),
        # It would end the stream that carries everybody's watches (hazard 90).
        (bytes(REQUEST_BYTES_MAX), b"", {}, errors.REQUEST_TOO_LARGE[1]),
    ],
)
async def test_refusals(
    autojump_clock: MockClock,
    setting: Setting,
    key: bytes,
    range_end: bytes,
    fields: dict[str, int],
    reason: str,
) -> None:
    client = WatchClient(setting)
    reply = await client.create(key, range_end, **fields)
    assert (reply.watch_id, reply.created, reply.canceled) == (-1, True, True)
    assert reply.cancel_reason == reason


async def test_ranges_without_an_end_and_without_a_key(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"b", b"\0")
    await client.create(b"", b"\0")
    below, above = setting.cluster.write(b"a"), setting.cluster.write(b"c")
    await client.until_revision(above, watch_id=1)
    assert client.revisions(0) == [above]
    assert client.revisions(1) == [below, above]


async def test_cancel(autojump_clock: MockClock, setting: Setting) -> None:
    """An unknown id is passed over in silence: python-etcd3 cancels watches that are over."""
    client = WatchClient(setting)
    await client.create(b"a")
    await client.cancel(99)
    await client.cancel(0)
    await until(lambda: client.canceled)
    assert [(reply.watch_id, reply.cancel_reason) for reply in client.canceled] == [(0, "")]
    setting.cluster.write(b"a")
    await trio.sleep(1)
    assert client.revisions() == []


async def test_a_start_below_the_compacted_revision(autojump_clock: MockClock, setting: Setting) -> None:
    """First the ordinary `created`, then the cancellation that names the revision."""
    for _ in range(10):
        setting.cluster.write(b"a")
    setting.cluster.history.compacted = 8
    client = WatchClient(setting)
    await client.create(b"a", start_revision=3)
    await until(lambda: client.canceled)
    assert [(reply.created, reply.canceled) for reply in client.received] == [(True, False), (False, True)]
    assert client.canceled[0].compact_revision == 8
    assert client.canceled[0].cancel_reason == ""


@pytest.mark.parametrize("compacted", [0, 8])
@pytest.mark.slow
async def test_a_watch_may_be_cancelled_at_any_step_of_its_catch_up(
    autojump_clock, setting, monkeypatch, compacted
):
    """The library does so after a restore. The node's reply may be waiting already."""
    monkeypatch.setattr(config, "WATCH_RECENT_REVISIONS", 0)
    for _ in range(10):
        setting.cluster.write(b"a")
    setting.cluster.history.compacted = compacted
    client = WatchClient(setting)
    await client.create(b"other", watch_id=1)
    for watch_id in range(2, 400):
        create = WatchCreateRequest(key=b"a", start_revision=3, watch_id=watch_id)
        await client.send(WatchRequest(create_request=create))
        for _ in range(watch_id % 25):
            await trio.lowlevel.checkpoint()
        await client.cancel(watch_id)
        await wait_all_tasks_blocked()
        setting.cluster.write(b"a")
        await wait_all_tasks_blocked()
        assert client.error is None
        assert [reply.watch_id for reply in client.canceled].count(watch_id) == 1
        assert client.received[-1].canceled
    await client.until_revision(setting.cluster.write(b"other"), 1)


@pytest.mark.parametrize("watched", [b"a", b"another key"])
async def test_a_compaction_that_is_not_in_the_leader_table_yet(autojump_clock, setting, watched):
    """The proxy keeps the events of a range that is watched; it shows none that are compacted."""
    await WatchClient(setting).create(watched)
    revisions = [setting.cluster.write(b"a") for _ in range(10)]
    await trio.sleep(1)
    for node in setting.cluster.nodes.values():
        node.muted = True
    setting.cluster.history.compacted = revisions[5]
    late, exact = WatchClient(setting), WatchClient(setting)
    await late.create(b"a", start_revision=revisions[4])
    await until(lambda: late.canceled)
    assert late.canceled[0].compact_revision == revisions[5]
    assert late.revisions() == []
    await exact.create(b"a", start_revision=revisions[5])
    await exact.until_revision(revisions[9])
    assert exact.revisions() == revisions[5:]


async def test_fragments_only_where_asked_for(autojump_clock: MockClock, setting: Setting) -> None:
    whole, fragmented = WatchClient(setting), WatchClient(setting)
    await whole.create(b"k", b"l")
    await fragmented.create(b"k", b"l", fragment=True)
    keys = [b"k%d" % number + b"x" * 100_000 for number in range(40)]
    for key in keys:
        setting.cluster.write(key)
    revision = setting.cluster.erase(*keys)
    await whole.until_revision(revision)
    await fragmented.until_revision(revision)
    assert not any(response.fragment for response in whole.received)
    parts = [
        response
        for response in fragmented.received
        if response.events and response.events[0].type == Event.DELETE
    ]
    assert [part.fragment for part in parts] == [True] * (len(parts) - 1) + [False]
    assert len(parts) > 1
    assert all(part.ByteSize() <= limits.WATCH_FRAGMENT_BYTES + 1000 for part in parts)
    assert fragmented.events() == whole.events()


async def test_progress_on_request(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    for _ in range(7):
        setting.cluster.write(b"other")
    await client.ask_progress()
    await until(lambda: client.progress)
    assert client.progress == [setting.cluster.revision]


async def test_no_progress_before_what_the_client_has_seen(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """The node of its watch is behind the one that told it the revision of now."""
    client = WatchClient(setting)
    await client.create(b"a")
    await wait_all_tasks_blocked()
    old = setting.cluster.revision
    for _ in range(5):
        setting.cluster.write(b"other")
    for node in setting.cluster.nodes.values():
        if node.watching.streams:
            node.revision = old
    while (await client.create(b"b")).header.revision == old:
        pass
    await client.ask_progress()
    await trio.sleep(1)
    assert client.progress == []
    for node in setting.cluster.nodes.values():
        node.revision = None
        node.watching.changed()
    await until(lambda: client.progress)
    assert client.progress == [setting.cluster.revision]


async def test_a_progress_request_does_not_get_the_answer_to_an_earlier_one(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Progress covers everything that the client had read when it asked, however late the node answers
    earlier requests."""
    first, second = WatchClient(setting), WatchClient(setting)
    await first.create(b"a")
    await second.create(b"a")
    await wait_all_tasks_blocked()
    (node,) = [node for node in setting.cluster.nodes.values() if node.watching.streams]
    node.watching.holds_progress = True
    old = setting.cluster.revision
    await first.ask_progress()
    await trio.sleep(2 * ATTEMPT_S)
    read = setting.cluster.write(b"other")
    await second.ask_progress()
    await trio.sleep(2 * ATTEMPT_S)
    node.watching.release_progress()
    await until(lambda: second.progress)
    assert (first.progress, second.progress) == ([old], [read])


async def test_progress_waits_for_the_first_revision_of_a_watch(
    autojump_clock: MockClock, setting: Setting
) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    await client.create(b"a", start_revision=setting.cluster.revision + 3)
    await client.ask_progress()
    await trio.sleep(5)
    assert client.progress == []
    setting.cluster.write(b"other")
    await trio.sleep(5)
    assert client.progress == []
    last = setting.cluster.write(b"other")
    await until(lambda: client.progress)
    assert client.progress == [last]


async def test_progress_waits_for_catch_ups(autojump_clock: MockClock, setting: Setting) -> None:
    revisions = [setting.cluster.write(b"a") for _ in range(5)]
    setting.cluster.revision += config.WATCH_RECENT_REVISIONS
    last = setting.cluster.write(b"elsewhere")
    await trio.sleep(0.2)
    for node in setting.cluster.nodes.values():
        node.watching.frozen = True
    client = WatchClient(setting)
    await client.create(b"a", start_revision=revisions[0])
    await client.ask_progress()
    await trio.sleep(5)
    assert client.progress == []
    for node in setting.cluster.nodes.values():
        node.watching.frozen = False
        node.watching.changed()
    await until(lambda: client.progress)
    assert client.progress == [last]
    assert client.revisions() == revisions
    assert client.received[-1].watch_id == -1


@pytest.mark.parametrize("notify_s", [NOTIFY_S])
async def test_idle_watches_are_notified_now_and_then(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a", progress_notify=True)
    await client.create(b"b")
    setting.cluster.write(b"other")
    await trio.sleep(NOTIFY_S * 1.2)
    idle = [response for response in client.received if not response.created]
    assert [(response.watch_id, response.header.revision) for response in idle] == [
        (0, setting.cluster.revision)
    ]
    setting.cluster.write(b"a")
    await trio.sleep(NOTIFY_S)
    assert [len(response.events) for response in client.received if not response.created] == [0, 1]


@pytest.mark.parametrize("notify_s", [NOTIFY_S])
async def test_no_notification_of_what_the_node_has_yet_to_show(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """The node has not taken the second watch, and a third one of the same client is fetching the past."""
    client = WatchClient(setting)
    await client.create(b"a")
    await wait_all_tasks_blocked()
    for node in setting.cluster.nodes.values():
        node.watching.holds_creates = True
    setting.cluster.revision += config.WATCH_RECENT_REVISIONS
    await trio.sleep(0.2)
    await client.create(b"b", progress_notify=True)
    await client.create(b"c", start_revision=2)
    revision = setting.cluster.write(b"b")
    await trio.sleep(NOTIFY_S * 1.2)
    assert [response for response in client.received if not response.created] == []
    for node in setting.cluster.nodes.values():
        node.watching.release_creates()
    await client.until_revision(revision, watch_id=1)
    setting.cluster.write(b"other")
    await trio.sleep(NOTIFY_S * 2.4)
    assert client.received[-1].watch_id == 1
    assert client.received[-1].header.revision == revision + 1


async def test_the_end_of_requests_ends_no_watch(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client.create(b"a")
    client.end_requests()
    await trio.sleep(1)
    revision = setting.cluster.write(b"a")
    await client.until_revision(revision)


async def test_a_stream_that_requires_a_leader_ends_without_one(
    autojump_clock: MockClock, setting: Setting
) -> None:
    patient, wanting = WatchClient(setting), WatchClient(setting, {"hasleader": "true"})
    await patient.create(b"a")
    await wanting.create(b"a")
    for node in setting.cluster.nodes.values():
        node.leader = 0
        node.tell()
    with pytest.raises(Status) as raised:
        await wanting.handler.wait()
    assert (raised.value.code, raised.value.text) == errors.NO_LEADER
    assert wanting.handler.took_s <= 5 * setting.proxy.table.election_timeout_s
    setting.cluster.elect(1, term=2)
    revision = setting.cluster.write(b"a")
    await patient.until_revision(revision)


@pytest.mark.parametrize(("are_distinct", "accepted"), [(False, 17), (True, 5)])
async def test_a_lone_client_may_use_the_whole_limit(
    autojump_clock, setting, monkeypatch, are_distinct, accepted
):
    """A range takes as much memory as three watches."""
    monkeypatch.setattr(budgets, "WATCHES", 20)
    client = WatchClient(setting)
    answers = [await client.create(b"%d" % (number * are_distinct)) for number in range(accepted + 1)]
    assert [it.watch_id for it in answers] == [*range(accepted), -1]
    assert answers[-1].cancel_reason.endswith("this client exceeds its share of the limit of 20")


async def test_malformed_requests_end_the_stream(autojump_clock: MockClock, setting: Setting) -> None:
    client = WatchClient(setting)
    await client._ours.send(b"\xff\xff")
    await until(lambda: client.error is not None)
    assert client.error.code == errors.INTERNAL


async def test_a_slow_client_is_bounded_and_gets_all_later(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 93: what waits for it is bounded; the others see events as they happen."""
    monkeypatch.setattr(config, "WATCH_OUTBOX_BYTES", 20_000)
    monkeypatch.setattr("proxyd.watch.stream.RESUME_BELOW_BYTES", 10_000)
    slow, quick = WatchClient(setting, message_limit=1), WatchClient(setting)
    await slow.create(b"a")
    await quick.create(b"a")
    slow.reads = trio.Event()
    written = []
    for _ in range(50):
        written.append(setting.cluster.write(b"a", b"x" * 2_000))
        await quick.until_revision(written[-1])
        assert setting.proxy.admission.unsent.total_bytes <= 20_000 + 3_000
    slow.reads.set()
    await slow.until_revision(written[-1])
    assert slow.revisions() == quick.revisions() == written
    assert setting.proxy.admission.unsent.total_bytes == 0


@pytest.mark.parametrize("start_revision", [0, 1], ids=["from now", "from the past"])
@pytest.mark.parametrize(
    ("reason", "ends_stream"),
    [
        ("a reason of a later release", False),
        (refusal_text(errors.PERMISSION_DENIED_ERROR.status()), False),
        (refusal_text(errors.USER_EMPTY.status()), True),
        (refusal_text(errors.INVALID_AUTH_TOKEN.status()), True),
    ],
)
async def test_a_refusal_by_every_node_reaches_the_client(
    autojump_clock, setting, monkeypatch, start_revision, reason, ends_stream
):
    def refuse(stream, create):
        stream._say(WatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=reason))

    monkeypatch.setattr(FakeWatchStream, "_create", refuse)
    monkeypatch.setattr(config, "WATCH_RECENT_REVISIONS", 0)
    setting.cluster.write(b"a")
    client = WatchClient(setting)
    with trio.fail_after(10):
        await client.create(b"a", start_revision=start_revision)
        await until(lambda: client.error or client.canceled)
    if ends_stream:
        assert client.error.code == errors.UNAVAILABLE, "clients resume their watches after that"
    else:
        assert client.canceled[0].cancel_reason == reason


@pytest.mark.parametrize("when", ["at creation", "later"])
async def test_a_watch_that_catches_up_does_not_join_a_failed_feed(
    autojump_clock, setting, monkeypatch, when
):
    """A permission is revoked and granted again: only the feed's watch is refused, and not the catch-up's."""
    accept, reason, refused = (
        FakeWatchStream._create,
        refusal_text(errors.PERMISSION_DENIED_ERROR.status()),
        [],
    )

    def refuse_first_feed(stream, create):
        if refused or not create.watch_id:
            return accept(stream, create)
        refused.append(create)
        if when == "later":
            stream._say(WatchResponse(watch_id=create.watch_id, created=True))
        watch_id = create.watch_id if when == "later" else -1
        return stream._say(WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason))

    monkeypatch.setattr(FakeWatchStream, "_create", refuse_first_feed)
    monkeypatch.setattr(config, "WATCH_RECENT_REVISIONS", 0)
    first = setting.cluster.write(b"a")
    for node in setting.cluster.nodes.values():
        node.watching.frozen = True
    early, late = WatchClient(setting), WatchClient(setting)
    await trio.sleep(0.2)  # until the table has the revision
    with trio.fail_after(10):
        await early.create(b"a", start_revision=first)
        await until(lambda: refused)
        await trio.sleep(0.2)
        await late.create(b"a")
        for node in setting.cluster.nodes.values():
            node.watching.frozen = False
        await late.until_revision(setting.cluster.write(b"a"))
        await until(lambda: early.canceled)
    assert early.canceled[0].cancel_reason == reason


async def test_a_watch_ends_when_every_node_refuses_the_proxy(autojump_clock, setting):
    client = WatchClient(setting)
    await client.create(b"a")
    setting.proxy.table.no_endpoint = "n1: the certificate is revoked"
    for node in setting.cluster.nodes.values():
        node.watching.break_streams()
    await until(lambda: client.canceled)
    assert "the certificate is revoked" in client.canceled[0].cancel_reason
