"""A node's end of the session stream: batches in, results out, and a follower's redirects."""

import math
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd import config
from raftd.node.node import Node
from raftd.services.response_header import Headers
from raftd.services.session_stream import RelayedStream, SessionStream, SessionStreams
from raftd.services.writes import Writes
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.frontend import session_replies as replies
from raftd.shared import budgets, errors, limits
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.codec import encode_request
from raftd.shared.session.limits import SERVER_LIMITS, PipelineLimits
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Read, ReadResult, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.options import STREAM_MESSAGES
from raftd.store import ClusterIdentity, Member
from tests.integration.node.harness import Nodes, running_nodes
from tests.support.session_messages import answered
from tests.support.streams import InMemoryStream, admit, in_memory_pair
from tests.support.waiting import until

pytestmark = pytest.mark.interpreted


class Client:
    """The other end of a session stream: sends batches, collects replies until a condition holds."""

    def __init__(self, stream: InMemoryStream, served: SessionStream) -> None:
        self.stream = stream
        self.served = served
        self.results: dict[tuple[int, int], list[Result]] = {}
        self.reads: dict[int, ReadResult] = {}
        self.not_leader: list[session_pb2.NotLeader] = []

    async def receive(self) -> None:
        for reply in await self.stream.receive_all():
            for result in answered(reply).results:
                self.results.setdefault((result.session, result.sequence), []).append(result)
            for read in answered(reply).read_results:
                self.reads[read.id] = read
            if reply.HasField("not_leader"):
                self.not_leader.append(reply.not_leader)

    async def send(self, session: int, first_outstanding: int, *commands: Command) -> None:
        batch = Batch.of(session, first_outstanding, commands)
        await self.stream.send(encode_request(batches=[batch]))

    async def result(self, session: int, sequence: int, times: int = 1) -> Result:
        with trio.fail_after(60):
            while len(self.results.get((session, sequence), ())) < times:
                await self.receive()
        return self.results[session, sequence][-1]

    async def register(self) -> int:
        await self.send(0, 0, Command(sequence=7, kind=Kind.REGISTER))
        return session_pb2.Registered.FromString((await self.result(0, 7)).body).session

    async def refused(self) -> session_pb2.NotLeader:
        with trio.fail_after(60):
            while not self.not_leader:
                await self.receive()
        return self.not_leader[-1]


def put(sequence: int, key: bytes, value: bytes) -> Command:
    request = rpc_pb2.PutRequest(key=key, value=value).SerializeToString()
    return Command(sequence=sequence, kind=Kind.PUT, request=request)


@asynccontextmanager
async def stream_to(node: Node, admission=None, *, relays=False) -> AsyncIterator[Client]:
    cluster = ClusterIdentity(
        5,
        tuple(
            Member(voter, f"{voter}", ("http://p:1",), (f"http://c{voter}:1",))
            for voter in sorted(node.raft.voters)
        ),
    )
    service = SessionStreams(
        node,
        Writes(node, 300),
        node.state_machine,
        Headers(node, cluster.cluster_id, node.raft.node_id),
        SimpleNamespace(cluster=cluster),
    )
    ours, theirs = in_memory_pair()
    async with trio.open_nursery() as nursery:
        stream = admit(theirs, admission) if admission else theirs
        link = SimpleNamespace(pipeline=Pipeline(), run=trio.sleep_forever)
        served = RelayedStream(service, stream, link) if relays else SessionStream(service, stream)
        nursery.start_soon(served.serve)
        yield Client(ours, served)
        ours.close()


def follower_of(nodes: Nodes, leader: Node) -> Node:
    return next(node for node in nodes.all if node is not leader)


async def test_commands_are_executed_and_their_replies_completed(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        await client.send(session, 1, put(1, b"a", b"1"), put(2, b"b", b"2"))
        first, second = await client.result(session, 1), await client.result(session, 2)
        replies = [rpc_pb2.PutResponse.FromString(result.body) for result in (first, second)]
        assert [reply.header.revision for reply in replies] == [2, 3]
        assert replies[0].header.cluster_id == 5
        assert replies[0].header.raft_term > 0


async def test_a_repeated_number_is_answered_and_not_executed_again(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Hazard 87."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        async with stream_to(leader) as client:
            session = await client.register()
            await client.send(session, 1, put(1, b"k", b"v"))
            first = await client.result(session, 1)
            async with stream_to(leader) as other:
                await other.send(session, 1, put(1, b"k", b"v"))
                again = await other.result(session, 1)
        assert again.body == first.body
        assert again.outcome == Outcome.DEFINITE


async def test_an_acknowledged_number_is_never_executed(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        await client.send(session, 1, put(1, b"k", b"v"))
        await client.result(session, 1)
        await client.send(session, 2, put(2, b"k", b"w"))
        await client.result(session, 2)
        await client.send(session, 2, put(1, b"k", b"v"))
        assert (await client.result(session, 1, times=2)).outcome == Outcome.UNKNOWN


async def test_an_unknown_session_is_reported_as_expired(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        await client.send(99, 1, put(1, b"k", b"v"))
        assert (await client.result(99, 1)).outcome == Outcome.SESSION_EXPIRED


async def test_a_bad_command_is_refused_alone(tmp_path: Path, autojump_clock: MockClock) -> None:
    """One client's empty key does not touch its neighbours in the batch."""
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        await client.send(session, 1, put(1, b"", b"v"), put(2, b"k", b"v"))
        assert (await client.result(session, 2)).code == errors.OK
        refused = await client.result(session, 1)
        assert (refused.code, refused.text) == errors.KEY_NOT_PROVIDED
        assert refused.outcome == Outcome.DEFINITE


async def test_a_follower_names_the_leader(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        async with stream_to(follower_of(nodes, leader)) as client:
            await client.send(0, 0, Command(sequence=1, kind=Kind.REGISTER))
            refused = await client.refused()
        assert refused.leader == leader.raft.node_id
        assert refused.client_urls == [f"http://c{leader.raft.node_id}:1"]


@pytest.mark.parametrize("relays", [False, True], ids=["direct", "relayed"])
async def test_a_stream_takes_no_command_after_a_redirect(tmp_path, autojump_clock, relays):
    """Its client has left, so a reply that is too large to store would be lost."""
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.leader()
        async with stream_to(node, relays=relays) as client:
            with pytest.MonkeyPatch.context() as patch:
                for name in ("is_leader", "has_leader"):
                    patch.setattr(Node, name, False)
                await client.send(0, 0, Command(sequence=1, kind=Kind.REGISTER))
                await client.refused()
            await client.send(0, 0, Command(sequence=2, kind=Kind.REGISTER))
            with trio.fail_after(60):
                await client.receive()
        assert ([it.has_pending for it in client.not_leader], client.results) == ([False, False], {})


async def test_a_deposed_leader_gives_its_pending_commands_back(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Their sender repeats them, under the same numbers, at the new leader: executed once, answered once."""
    async with running_nodes(tmp_path) as nodes:
        old = await nodes.leader()
        async with stream_to(old) as client:
            session = await client.register()
            nodes.network.isolate(old.raft.node_id)
            await client.send(session, 1, put(1, b"k", b"v"))
            await client.refused()
            new = await nodes.leader()
            async with stream_to(new) as other:
                await other.send(session, 1, put(1, b"k", b"v"))
                assert (await other.result(session, 1)).code == errors.OK
            nodes.network.isolated.clear()
            await until(lambda: old.tables.applied_index == new.tables.applied_index)
            assert (session, 1) not in client.results


async def test_reads_share_the_stream(tmp_path: Path) -> None:
    """On a follower too; the reader thread needs the real clock."""
    async with running_nodes(tmp_path, threads=True) as nodes:
        leader = await nodes.leader()
        async with stream_to(leader) as writer, stream_to(follower_of(nodes, leader)) as reader:
            session = await writer.register()
            await writer.send(session, 1, put(1, b"k", b"v"))
            await writer.result(session, 1)
            request = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
            reads = [Read(id=number, request=request) for number in range(10)]
            bad = Read(id=10, request=rpc_pb2.RangeRequest().SerializeToString())
            await reader.stream.send(encode_request(reads=[*reads, bad]))
            with trio.fail_after(60):
                while len(reader.reads) < 11:
                    await reader.receive()
        for number in range(10):
            answer = rpc_pb2.RangeResponse.FromString(reader.reads[number].body)
            assert [kv.value for kv in answer.kvs] == [b"v"]
        assert (reader.reads[10].code, reader.reads[10].text) == errors.KEY_NOT_PROVIDED


async def test_reads_of_one_message_are_answered_each_for_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever they are, and whether they are read together or not."""
    monkeypatch.setattr(config, "GETS_PER_BATCH", 3)
    async with running_nodes(tmp_path, 1, threads=True) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        puts = [put(number, b"k%d" % number, b"%d" % number) for number in range(1, 9)]
        await client.send(session, 1, *puts)
        await client.result(session, 8)
        requests = [rpc_pb2.RangeRequest(key=b"k%d" % (number % 12)) for number in range(24)]
        for number in (3, 4, 15):
            requests[number].serializable = True
        for number in (5, 16):
            requests[number].count_only = True
        reads = [
            Read(number, request.SerializeToString(), min_revision=number % 2, remaining_ms=number % 5 * 9000)
            for number, request in enumerate(requests)
        ]
        await client.stream.send(encode_request(reads=reads))
        with trio.fail_after(60):
            while len(client.reads) < len(reads):
                await client.receive()
        for number in range(24):
            answer = rpc_pb2.RangeResponse.FromString(client.reads[number].body)
            is_there = 1 <= number % 12 <= 8
            assert answer.count == is_there
            values = [b"%d" % (number % 12)] if is_there and number not in (5, 16) else []
            assert [kv.value for kv in answer.kvs] == values


async def test_large_values_read_together_come_in_messages_of_their_own(tmp_path: Path) -> None:
    """Hazard 90: one message of 32 of the largest would hold up heartbeats for a quarter of a second."""
    async with running_nodes(tmp_path, 1, threads=True) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        value = bytes(SERVER_LIMITS.message_bytes_max * 2 // 3)
        await client.send(session, 1, put(1, b"k", value))
        await client.result(session, 1)
        request = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
        await client.stream.send(encode_request(reads=[Read(number, request) for number in range(6)]))
        counts: list[int] = []
        with trio.fail_after(60):
            while sum(counts) < 6:
                counts += [len(answered(reply).read_results) for reply in await client.stream.receive_all()]
        assert counts == [2, 2, 2]


@pytest.mark.slow
async def test_no_reads_are_executed_for_a_client_that_reads_no_replies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 93: a thousand gets of a large value would be more than a gigabyte."""
    value, many = bytes(1000), 2 * STREAM_MESSAGES
    monkeypatch.setattr(config, "MAX_READ_BATCH_BYTES", len(value) // 2)
    monkeypatch.setattr(replies, "SERVER_LIMITS", PipelineLimits(message_bytes_max=len(value) // 2))
    monkeypatch.setattr(config, "GETS_PER_BATCH", 1)
    monkeypatch.setattr("raftd.serving.frontend.session_replies.BACKLOG_BYTES_MAX", 5 * len(value))
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        leader = await nodes.leader()
        async with stream_to(leader) as client:
            session = await client.register()
            await client.send(session, 1, put(1, b"k", value))
            await client.result(session, 1)
            served = leader.reads.served
            request = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
            await client.stream.send(encode_request(reads=[Read(number, request) for number in range(many)]))
            await until(lambda: leader.reads._held)
            assert leader.reads.served - served <= STREAM_MESSAGES + 10
            with trio.fail_after(60):
                while len(client.reads) < many:
                    await client.receive()
            assert len(leader.reads) == 0


@pytest.mark.slow
async def test_a_stream_advances_while_others_hold_all_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value, many = bytes(1000), 2 * STREAM_MESSAGES
    monkeypatch.setattr(config, "MAX_READ_BATCH_BYTES", len(value) // 2)
    monkeypatch.setattr(replies, "SERVER_LIMITS", PipelineLimits(message_bytes_max=len(value) // 2))
    monkeypatch.setattr(config, "GETS_PER_BATCH", 1)
    # Each read changes threads by itself: on a busy machine that takes longer than a client waits.
    monkeypatch.setattr(Writes, "deadline", lambda self, deadline: math.inf)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        leader = await nodes.leader()
        admission = FairAdmission()
        async with stream_to(leader, admission) as client:
            session = await client.register()
            await client.send(session, 1, put(1, b"k", value))
            await client.result(session, 1)
            admission.unsent.total_bytes += 2 * budgets.BUFFER_BYTES  # by others
            request = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
            await client.stream.send(encode_request(reads=[Read(number, request) for number in range(many)]))
            stream = client.served._stream
            await until(lambda: leader.reads._held and not stream.is_writable())
            assert client.served._replies.backlog.size_bytes < 2 * budgets.SMALL_BYTES
            with trio.fail_after(60):
                while len(client.reads) < many:
                    await client.receive()
            assert {result.code for result in client.reads.values()} == {errors.OK}


async def test_a_large_batch_becomes_entries_that_links_carry(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Hazard 90: one entry of a whole batch could exceed what peers take, and stop all writes for ever."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        async with stream_to(leader) as client:
            session = await client.register()
            before = leader.raft.last_index
            value = bytes(config.MAX_ENTRY_BYTES // 4)
            commands = [put(number, b"k%d" % number, value) for number in range(1, 11)]
            await client.send(session, 1, *commands)
            for number in range(1, 11):
                assert (await client.result(session, number)).code == errors.OK
            assert leader.raft.last_index - before == 4, "three in each"
            client.results.clear()
            many = limits.COMMANDS_AT_ONCE + 1
            await client.send(session, 11, *(put(10 + number, b"k", b"") for number in range(1, many)))
            await client.result(session, 10 + many - 1)


async def test_a_large_transaction_is_checked_off_the_trio_thread(tmp_path, monkeypatch):
    checked_by = []

    def check_txn(request, limits):
        checked_by.append(threading.current_thread())

    monkeypatch.setattr("raftd.services.request_decoding.check_txn", check_txn)
    monkeypatch.setattr("raftd.services.reads.check_txn", check_txn)
    operation = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=b"k"))
    reads = rpc_pb2.TxnRequest(success=[operation] * 128)
    writes = rpc_pb2.TxnRequest(success=[operation] * 127)
    writes.success.add(request_put=rpc_pb2.PutRequest(key=b"k"))
    writes.compare.add(key=b"a", range_end=b"b")  # or `check_txn` has nothing to check
    monkeypatch.setattr("raftd.serving.frontend.parsing.CHECKED_INLINE_BYTES_MAX", 512)
    async with running_nodes(tmp_path, 1, threads=True) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        await client.send(session, 1, Command(1, Kind.TXN, writes.SerializeToString()))
        assert (await client.result(session, 1)).code == errors.OK
        read = Read(1, reads.SerializeToString(), txn=True)
        await client.stream.send(encode_request(reads=[read]))
        while not client.reads:
            await client.receive()
        assert client.reads[1].code == errors.OK
    assert len(checked_by) == 2
    assert threading.current_thread() not in checked_by


async def test_a_write_stall_may_be_announced_repeatedly(tmp_path, autojump_clock):
    async with running_nodes(tmp_path) as nodes, stream_to(leader := await nodes.leader()) as client:
        session = await client.register()
        index = leader.raft.last_index
        for number in (1, 2):
            leader.gates.stall_writes(True)
            await client.send(session, 1, put(number, b"k", b"v"))
            await trio.sleep(0.1)
        assert leader.raft.last_index == index
        for _ in range(2):
            leader.gates.stall_writes(False)
        assert (await client.result(session, 2)).code == errors.OK


async def test_session_0_only_registers(tmp_path: Path, autojump_clock: MockClock) -> None:
    """A write of no session would be executed once for each time it is sent."""
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        await client.send(0, 0, put(1, b"k", b"v"))
        refused = await client.result(0, 1)
        assert (refused.code, refused.outcome) == (errors.INVALID_ARGUMENT, Outcome.DEFINITE)
        await client.send(session, 1, Command(sequence=1, kind=Kind.REGISTER))
        assert (await client.result(session, 1)).code == errors.INVALID_ARGUMENT


async def test_an_overload_is_refused_as_not_done(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 95. The same number may be sent again."""
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        session = await client.register()
        with monkeypatch.context() as patch:
            patch.setattr(config, "MAX_PENDING_COMMANDS", 0)
            await client.send(session, 1, put(1, b"k", b"v"))
            refused = await client.result(session, 1)
        assert (refused.code, refused.text) == errors.TOO_MANY_REQUESTS
        assert refused.outcome == Outcome.NOT_DONE
        await client.send(session, 1, put(1, b"k", b"v"))
        assert (await client.result(session, 1, times=2)).code == errors.OK


async def test_a_client_that_reads_no_replies_is_held_back(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 93: the memory held for it is bounded, however small each result is, and nothing is lost."""
    total, bound_bytes = 2_000, 10_000
    monkeypatch.setattr(replies, "SERVER_LIMITS", PipelineLimits(message_bytes_max=1_000))
    monkeypatch.setattr("raftd.serving.frontend.session_replies.BACKLOG_BYTES_MAX", bound_bytes)
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        async with trio.open_nursery() as nursery:

            async def send_all() -> None:
                for number in range(total):
                    await client.send(9, 0, put(number, b"", b""))

            nursery.start_soon(send_all)
            await wait_all_tasks_blocked()
            served = client.served
            assert served._replies.backlog.size_bytes > bound_bytes
            assert served._replies.backlog.size_bytes < 2 * bound_bytes
            with trio.fail_after(60):
                while len(client.results) < total:
                    await client.receive()
        await until(lambda: served._replies.backlog.size_bytes == 0)


async def test_a_message_of_very_many_batches_lets_others_run(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Including heartbeats: a leader that handled such a message without yielding would be deposed."""
    monkeypatch.setattr("raftd.serving.frontend.session_stream.COMMANDS_AT_ONCE", 640)
    async with running_nodes(tmp_path) as nodes, stream_to(await nodes.leader()) as client:
        at_turns: list[int] = []
        submit = client.served._submit

        def note(*arguments: Any) -> None:
            at_turns.append(turns)
            submit(*arguments)

        turns = 0
        monkeypatch.setattr(client.served, "_submit", note)
        batches = [Batch.of(9, 0, [put(number, b"", b"")]) for number in range(100)]
        async with trio.open_nursery() as nursery:

            async def count() -> None:
                nonlocal turns
                while True:
                    await trio.lowlevel.checkpoint()
                    turns += 1

            nursery.start_soon(count)
            await client.stream.send(encode_request(batches=batches))
            await client.result(9, 99)
            nursery.cancel_scope.cancel()
        assert max(at_turns) - min(at_turns) >= 8


async def test_reads_of_one_stream_are_bounded_and_forgotten(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also those that wait for a leader: the rest stays on the stream. They end with it (hazard 92)."""
    monkeypatch.setattr("raftd.services.session_stream.READS_PER_STREAM_MAX", 4)
    async with running_nodes(tmp_path) as nodes:
        await nodes.leader()
        node = nodes.all[0]
        nodes.network.isolate(node.raft.node_id)
        await until(lambda: node.soft_state.leader is None)
        async with stream_to(node) as client:
            request = rpc_pb2.RangeRequest(key=b"k").SerializeToString()
            reads = [Read(id=number, request=request) for number in range(10)]
            await client.stream.send(encode_request(reads=reads))
            await until(lambda: len(node.reads) == 4)
            with trio.fail_after(60):
                while len(client.reads) < 6:
                    await client.receive()
            assert {read.text for read in client.reads.values()} == {errors.TIMEOUT[1]}
        await until(lambda: len(node.reads) == 0)
