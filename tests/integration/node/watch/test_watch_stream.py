"""The Watch service on running nodes: etcd's stream protocol, and events from real stores."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from raftd import config
from raftd.config import WATCH_OUTBOX_BYTES
from raftd.node.node import Node
from raftd.node.proposals import Refusal
from raftd.services.response_header import Headers
from raftd.services.watch import Watch, WatchStream
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.admission.unsent import Backlog
from raftd.serving.frontend.send_pacing import SendPacing, send_at_once
from raftd.serving.frontend.watch_rules import DUPLICATE_ID_TEXT, EMPTY_RANGE_TEXT, EventOptions
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.watch.event_buffer import EventBuffer
from raftd.watch.hub import CatchUp, EventBatch, Hub, Watcher, WatchersOutbox
from raftd.watch.publisher import Publisher
from raftd.watch.range_index import key_range
from tests.integration.node.harness import Nodes, running_nodes, submit
from tests.support.streams import InMemoryStream, admit, in_memory_pair
from tests.support.waiting import until

CLUSTER_ID = 5
ELECTION_TIMEOUT_MS = 300


async def put(nodes: Nodes, key: bytes, value: bytes = b"v") -> int:
    answer = await submit(
        await nodes.leader(), Kind.PUT, rpc_pb2.PutRequest(key=key, value=value).SerializeToString()
    )
    assert not isinstance(answer, Refusal)
    return rpc_pb2.PutResponse.FromString(answer[0].body).header.revision


async def compact(nodes: Nodes, revision: int) -> None:
    request = rpc_pb2.CompactionRequest(revision=revision).SerializeToString()
    answer = await submit(await nodes.leader(), Kind.COMPACT, request)
    assert not isinstance(answer, Refusal)
    assert answer[0].code == errors.OK


class Client:
    def __init__(self, stream: InMemoryStream) -> None:
        self.stream = stream
        self._waiting: list[bytes] = []

    async def send(self, request: rpc_pb2.WatchRequest) -> None:
        await self.stream.send(request.SerializeToString())

    async def create(
        self,
        key: bytes,
        range_end: bytes = b"",
        start_revision: int = 0,
        watch_id: int = 0,
        *,
        prev_kv: bool = False,
        progress_notify: bool = False,
    ) -> rpc_pb2.WatchResponse:
        create = rpc_pb2.WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=start_revision,
            watch_id=watch_id,
            prev_kv=prev_kv,
            progress_notify=progress_notify,
        )
        await self.send(rpc_pb2.WatchRequest(create_request=create))
        return await self.receive()

    async def cancel(self, watch_id: int) -> None:
        cancel = rpc_pb2.WatchCancelRequest(watch_id=watch_id)
        await self.send(rpc_pb2.WatchRequest(cancel_request=cancel))

    async def ask_progress(self) -> None:
        await self.send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))

    async def receive(self) -> rpc_pb2.WatchResponse:
        with trio.fail_after(5000):
            while not self._waiting:
                self._waiting = await self.stream.receive_all()
        return rpc_pb2.WatchResponse.FromString(self._waiting.pop(0))

    async def events(self, count: int) -> list[tuple[int, bytes]]:
        found: list[tuple[int, bytes]] = []
        while len(found) < count:
            found += [(event.kv.mod_revision, event.kv.key) for event in (await self.receive()).events]
        return found


@asynccontextmanager
async def watching(nodes: Nodes, node: Node, **options: Any) -> AsyncIterator[Watch]:
    """The Watch service of one of the nodes."""
    publisher = Publisher(node)
    pacing = SendPacing(limits.WATCH_SENDS_PER_TURN, trio.lowlevel.checkpoint)
    headers = Headers(node, CLUSTER_ID, node.raft.node_id)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publisher.run)
        nursery.start_soon(pacing.run)
        yield Watch(node, publisher, pacing, headers, ELECTION_TIMEOUT_MS, **options)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def stream_to(service: Watch, metadata: dict[str, str] | None = None) -> AsyncIterator[Client]:
    ours, theirs = in_memory_pair(metadata)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(WatchStream(service, theirs).serve)
        yield Client(ours)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def one_client(directory: Path, *, follower: bool = False) -> AsyncIterator[tuple[Nodes, Client]]:
    async with running_nodes(directory, threads=True) as nodes:
        leader = await nodes.leader()
        node = next(node for node in nodes.all if (node is not leader) == follower)
        async with watching(nodes, node) as service, stream_to(service) as client:
            yield nodes, client


@pytest.mark.parametrize("follower", [False, True])
async def test_events_arrive_on_every_node(tmp_path: Path, follower: bool) -> None:
    async with one_client(tmp_path, follower=follower) as (nodes, client):
        created = await client.create(b"a", b"b")
        assert (created.created, created.watch_id, created.header.cluster_id) == (True, 0, CLUSTER_ID)
        await put(nodes, b"a1")
        await put(nodes, b"x")
        await put(nodes, b"a2")
        assert await client.events(2) == [(2, b"a1"), (4, b"a2")]


async def test_a_watch_from_now_on_shows_nothing_that_was_answered_before(tmp_path: Path):
    """A follower applies an entry some milliseconds after the leader has answered it."""
    async with one_client(tmp_path, follower=True) as (nodes, client):
        for number in range(20):
            key = b"%d" % number
            await put(nodes, key)
            created = await client.create(key)
            assert created.created
            revision = await put(nodes, key)
            assert await client.events(1) == [(revision, key)]


async def test_all_leave_and_others_come_while_events_are_being_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The events are then for nobody: the first watchers are gone, the others begin later."""
    is_reading, may_resume = trio.Event(), trio.Event()
    read = Publisher._read

    async def read_slowly(publisher: Publisher, *arguments: Any) -> EventBatch:
        is_reading.set()
        await may_resume.wait()
        return await read(publisher, *arguments)

    monkeypatch.setattr(Publisher, "_read", read_slowly)
    monkeypatch.setattr(EventBuffer, "take", lambda *_: None)
    async with one_client(tmp_path) as (nodes, client):
        assert (await client.create(b"a")).created
        await put(nodes, b"a")
        await is_reading.wait()
        await client.cancel(0)
        assert (await client.receive()).canceled
        assert (await client.create(b"a")).created
        may_resume.set()
        revision = await put(nodes, b"a")
        assert await client.events(1) == [(revision, b"a")]


async def test_a_watch_sees_a_compaction_that_was_answered_before(tmp_path: Path):
    async with one_client(tmp_path, follower=True) as (nodes, client):
        for _ in range(10):
            await put(nodes, b"a")
            revision = await put(nodes, b"a")
            await compact(nodes, revision)
            created = await client.create(b"b", start_revision=revision - 1)
            cancelled = await client.receive()
            assert created.created
            assert (cancelled.canceled, cancelled.compact_revision) == (True, revision)


async def test_a_watch_begins_without_a_leader(tmp_path: Path, autojump_clock: MockClock):
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        async with watching(nodes, leader) as service, stream_to(service) as client:
            nodes.network.isolate(leader.raft.node_id)
            assert (await client.create(b"a")).created


async def test_a_half_closed_client_still_sees_events(tmp_path: Path):
    async with one_client(tmp_path) as (nodes, client):
        await client.create(b"a")
        client.stream.close_sending()
        revision = await put(nodes, b"a")
        assert await client.events(1) == [(revision, b"a")]


async def test_the_past_is_served_from_history(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (nodes, client):
        for number in range(20):
            await put(nodes, b"k%d" % (number % 2))
        await client.create(b"k1", start_revision=5, prev_kv=True)
        assert await client.events(9) == [(revision, b"k1") for revision in range(5, 22, 2)]


async def test_previous_values(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (nodes, client):
        await client.create(b"k", prev_kv=True)
        await put(nodes, b"k", b"one")
        await put(nodes, b"k", b"two")
        found: list[kv_pb2.Event] = []
        while len(found) < 2:
            found += (await client.receive()).events
        assert [event.prev_kv.value for event in found] == [b"", b"one"]


async def test_a_watch_below_the_compacted_revision_is_cancelled_after_it_was_created(
    tmp_path: Path,
) -> None:
    """Hazard 41."""
    async with one_client(tmp_path) as (nodes, client):
        for _ in range(6):
            await put(nodes, b"k")
        await compact(nodes, 5)
        created = await client.create(b"k", start_revision=3)
        assert created.created
        assert not created.canceled
        canceled = await client.receive()
        assert (canceled.canceled, canceled.compact_revision, canceled.cancel_reason) == (True, 5, "")
        await client.create(b"k", start_revision=5)
        assert await client.events(3) == [(5, b"k"), (6, b"k"), (7, b"k")]


async def test_a_watch_below_the_compacted_revision_does_not_affect_other_watches(tmp_path: Path) -> None:
    """Hazard 41: both are served from one reading of the history."""
    async with running_nodes(tmp_path, threads=True) as nodes:
        node = await nodes.leader()
        for _ in range(6):
            await put(nodes, b"k")
        await compact(nodes, 5)
        publisher = Publisher(node)
        outbox = WatchersOutbox(lambda: None, lambda _: False, Backlog(None, WATCH_OUTBOX_BYTES))
        for watch_id, start in enumerate((3, 5, 6)):
            publisher.hub.add(Watcher(outbox, watch_id, key_range(b"k", b""), start))
        nodes.start_soon(publisher.run)
        await until(lambda: publisher.hub.counts == (2, 0))
        replies = [rpc_pb2.WatchResponse.FromString(outbox.take()) for _ in range(len(outbox))]
        assert [reply.watch_id for reply in replies if reply.canceled] == [0]
        events = {reply.watch_id: [it.kv.mod_revision for it in reply.events] for reply in replies}
        assert events == {0: [], 1: [5, 6, 7], 2: [6, 7]}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("rows_max", [8192, 10])
@pytest.mark.parametrize("compactions", [[7], [4, 7]])
@pytest.mark.parametrize("bound", ["", "WATCH_ENTRY_BYTES", "WATCH_QUEUED_BYTES"])
async def test_a_compaction_does_not_affect_a_synced_watcher(
    tmp_path: Path,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    compactions: list[int],
    bound: str,
    rows_max: int,
) -> None:
    """Hazard 41: the events were read before they were removed, though nobody had come to show them yet; also
    those that do not fit in memory, or in the event loop's budget."""
    monkeypatch.setattr("raftd.node.applier.ENTRY_ROWS_MAX", rows_max)
    monkeypatch.setattr("raftd.node.applier.COMPACTION_STEP_ROWS", 0)
    if bound:
        monkeypatch.setattr(config, bound, 0)
    async with running_nodes(tmp_path) as nodes:
        node = await nodes.leader()
        publisher = Publisher(node)
        outbox = WatchersOutbox(lambda: None, lambda _: False, Backlog(None, WATCH_OUTBOX_BYTES))
        publisher.hub.add(Watcher(outbox, 0, key_range(b"k", b""), 2, EventOptions(prev_kv=True)))
        done = 1
        for revision in compactions:
            for _ in range(done, revision):
                done = await put(nodes, b"k", b"%d" % (done + 1))
            await compact(nodes, revision)
        await put(nodes, b"k")
        nodes.start_soon(publisher.run)
        await until(lambda: publisher.hub.complete_revision == 8)
        replies = [rpc_pb2.WatchResponse.FromString(outbox.take()) for _ in range(len(outbox))]
        events = [event for reply in replies for event in reply.events]
        assert [event.kv.mod_revision for event in events] == [2, 3, 4, 5, 6, 7, 8]
        assert [event.prev_kv.value for event in events[1:]] == [b"2", b"3", b"4", b"5", b"6", b"7"]
        assert not any(reply.canceled for reply in replies)


async def test_an_event_does_not_wait_for_a_flush(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        node = await nodes.leader()
        async with watching(nodes, node) as service, stream_to(service) as client:
            await client.create(b"k")
            revision = await put(nodes, b"k")
            assert await client.events(1) == [(revision, b"k")]
            assert node.tables.flushed_index < node.tables.applied_index


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("bound", ["", "WATCH_ENTRY_BYTES", "WATCH_QUEUED_BYTES"])
async def test_a_watcher_of_the_past_catches_up_during_puts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    if bound:
        monkeypatch.setattr(config, bound, 0)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        async with (
            watching(nodes, await nodes.leader()) as service,
            stream_to(service) as client,
            stream_to(service) as late,
        ):
            await client.create(b"k", prev_kv=True)
            stopped = trio.Event()
            written: list[int] = []

            async def write() -> None:
                while not stopped.is_set():
                    written.append(await put(nodes, b"k"))

            async with trio.open_nursery() as writing:
                writing.start_soon(write)
                await until(lambda: len(written) > 50)
                await late.create(b"k", start_revision=2, prev_kv=True)
                seen = await late.events(50)
                await until(lambda: service.publisher.hub.counts == (2, 0))
                stopped.set()
            while len(seen) < len(written):
                seen += await late.events(1)
            assert seen == [(revision, b"k") for revision in written]
            assert await client.events(len(written)) == seen


async def test_what_cannot_be_created_is_refused_as_in_etcd(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (_nodes, client):
        assert (await client.create(b"k", watch_id=7)).watch_id == 7
        for refused, reason in (
            (await client.create(b"k", watch_id=7), DUPLICATE_ID_TEXT),
            (await client.create(b"z", b"a"), EMPTY_RANGE_TEXT),
            (await client.create(b"z", b"z"), EMPTY_RANGE_TEXT),
            (await client.create(b"k", start_revision=-1), errors.COMPACTED[1]),
        ):
            assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
            assert refused.cancel_reason == reason


async def test_client_and_server_watch_ids_do_not_collide(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (_nodes, client):
        await client.create(b"k", watch_id=1)
        assert [(await client.create(b"k")).watch_id for _ in range(3)] == [0, 2, 3]


async def test_cancel_and_cancel_of_an_unknown_watch(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (nodes, client):
        await client.create(b"k")
        await client.create(b"k")
        await client.cancel(99)
        await client.cancel(0)
        canceled = await client.receive()
        assert (canceled.watch_id, canceled.canceled) == (0, True)
        await put(nodes, b"k")
        assert (await client.receive()).watch_id == 1
        assert (await client.create(b"k", watch_id=0)).watch_id == 2  # an id is not given twice


async def test_progress_on_request(tmp_path: Path) -> None:
    async with one_client(tmp_path) as (nodes, client):
        await client.create(b"k")
        revision = await put(nodes, b"x")
        await client.ask_progress()
        progress = await client.receive()
        assert (progress.watch_id, progress.header.revision) == (-1, revision)
        assert not progress.events


async def test_progress_includes_all_that_was_answered_before(tmp_path: Path) -> None:
    """Kubernetes' API server answers a consistent list from its cache once its watches have come so far."""
    async with one_client(tmp_path, follower=True) as (nodes, client):
        await client.create(b"k")
        for _ in range(20):
            revision = await put(nodes, b"x")
            await client.ask_progress()
            assert (await client.receive()).header.revision >= revision


async def test_progress_without_a_leader(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        async with watching(nodes, leader) as service, stream_to(service) as client:
            await client.create(b"k")
            for node in nodes.all:
                nodes.network.isolate(node.raft.node_id)
            await trio.sleep(5)
            await client.ask_progress()
            assert (await client.receive()).header.revision == 1


async def test_a_stream_that_requires_a_leader_ends_without_one(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        node = next(node for node in nodes.all if node is not leader)
        async with watching(nodes, node) as service:
            ours, theirs = in_memory_pair({"hasleader": "true"})
            async with trio.open_nursery() as nursery:

                async def serve() -> None:
                    with pytest.RaisesGroup(Status, flatten_subgroups=True) as raised:
                        await WatchStream(service, theirs).serve()
                    assert raised.value.exceptions[0].args[:2] == errors.NO_LEADER

                nursery.start_soon(serve)
                await Client(ours).create(b"k")
                nodes.network.isolate(node.raft.node_id)


async def test_a_stream_that_is_cut_off_holds_nothing(tmp_path, autojump_clock):
    """Hazard 93."""
    async with running_nodes(tmp_path) as nodes, watching(nodes, await nodes.leader()) as service:
        ours, theirs = in_memory_pair(message_limit=3)
        admission = FairAdmission()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(WatchStream(service, admit(theirs, admission)).serve)
            await Client(ours).create(b"k")
            while not admission.unsent.total_bytes:
                await put(nodes, b"k")
            assert admission.watches == 1
            nursery.cancel_scope.cancel()
        assert (service.publisher.hub.counts, admission.watches, admission.unsent.total_bytes) == (
            (0, 0),
            0,
            0,
        )


async def test_periodic_progress(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with (
        running_nodes(tmp_path) as nodes,
        watching(nodes, await nodes.leader(), progress_s=20.0) as service,
        stream_to(service) as client,
    ):
        await client.create(b"k", progress_notify=True)
        started = trio.current_time()
        progress = await client.receive()
        assert (progress.watch_id, progress.header.revision) == (0, 1)
        assert 1.0 <= (trio.current_time() - started) / 20.0 <= 1.1


async def test_turns_let_the_other_side_catch_up() -> None:
    sent = 0
    seen: list[int] = []

    async def caught_up() -> None:
        await trio.testing.wait_all_tasks_blocked()
        seen.append(sent)

    pacing = SendPacing(3, caught_up)

    async def send_all() -> None:
        nonlocal sent
        for _ in range(4):
            await pacing.next()
            sent += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pacing.run)
        async with trio.open_nursery() as senders:
            for _ in range(5):
                senders.start_soon(send_all)
        nursery.cancel_scope.cancel()
    assert sent == 20
    assert seen == [3, 6, 9, 12, 15, 18]


async def test_what_is_sent_at_once_is_bounded_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.serving.frontend.send_pacing.WATCH_SENDS_AT_ONCE", 2)
    pacing = SendPacing(1, trio.lowlevel.checkpoint)
    ours, theirs = in_memory_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pacing.run)
        for _ in range(2):
            assert [send_at_once(theirs, pacing, b"") for _ in range(3)] == [True, True, False]
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    ours.close()
    assert not send_at_once(theirs, pacing, b"")  # its writer will notice


async def test_a_watch_that_cannot_be_served_does_not_affect_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Watches of the past are served together. If that fails, one after the other is tried."""
    caught_up = Hub.deliver_history

    def fail_for_one(hub: Hub, catch_up: CatchUp, batch: EventBatch) -> Iterator[None]:
        if any(watcher.key_range == key_range(b"bad", b"") for watcher in catch_up.watchers):
            raise IndexError
        return caught_up(hub, catch_up, batch)

    monkeypatch.setattr(Hub, "deliver_history", fail_for_one)
    async with one_client(tmp_path) as (nodes, client):
        for key in (b"a", b"bad", b"b"):
            await put(nodes, key)
        for number, key in enumerate((b"a", b"bad", b"b"), 1):
            create = rpc_pb2.WatchCreateRequest(key=key, start_revision=1, watch_id=number)
            await client.send(rpc_pb2.WatchRequest(create_request=create))
        replies = [await client.receive() for _ in range(6)]
        ends = {reply.watch_id: reply for reply in replies if not reply.created}
        assert [len(ends[number].events) for number in (1, 2, 3)] == [1, 0, 1]
        assert (ends[2].canceled, ends[2].compact_revision) == (True, 0)
        assert ends[2].cancel_reason == "unexpected IndexError in the server, see its log"
        revision = await put(nodes, b"a")
        assert [event.kv.mod_revision for event in (await client.receive()).events] == [revision]


async def test_a_client_that_sends_requests_and_never_reads_is_held_back(
    tmp_path, monkeypatch, autojump_clock
):
    monkeypatch.setattr(config, "WATCH_OUTBOX_BYTES", 1000)
    request = rpc_pb2.WatchRequest(create_request={"key": b"b", "range_end": b"a"}).SerializeToString()
    ours, theirs = in_memory_pair(message_limit=1)
    async with (
        running_nodes(tmp_path) as nodes,
        watching(nodes, await nodes.leader()) as service,
        trio.open_nursery() as nursery,
    ):
        stream = WatchStream(service, theirs)
        nursery.start_soon(stream.serve)
        await ours.send_all([request] * 500)
        await trio.sleep(1)
        assert 0 < stream.backlog.size_bytes < 2000
        answered = 0
        while answered < 500:
            answered += len(await ours.receive_all())
        nursery.cancel_scope.cancel()
