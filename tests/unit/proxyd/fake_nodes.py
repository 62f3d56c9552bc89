"""Fake raftd nodes that speak LeaderTable and Session on in-memory streams, and fail as they are told.

One `FakeCluster` stands for the replicated state: its sessions execute each number once, as the real ones do.
Time is Trio's (autojump) clock.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor

from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import session_pb2, table_pb2
from raftd.shared.pb.election_pb2 import LeaderResponse
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import (
    LeaseKeepAliveResponse,
    Member,
    MemberListResponse,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    StatusResponse,
)
from raftd.shared.pb.session_pb2 import NotLeader, Registered, Request
from raftd.shared.pb.table_pb2 import TableMember, TableUpdate
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.messages import (
    Batch,
    Command,
    Kind,
    Outcome,
    Read,
    ReadResult,
    Result,
    failure_fields,
)
from raftd.shared.transport.stream import MessageStream, StreamEnded
from tests.support.session_messages import asked
from tests.support.streams import InMemoryStream, in_memory_pair
from tests.unit.proxyd.fake_watching import FakeHistory, FakeWatching

HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_MS = 300


class FakeNode:
    """Knobs: `muted` sends no updates; `deaf` answers nothing on session streams; `forgets_replies`
    executes but does not answer; `answers_after_s` is the time that it takes for each message;
    `refuses_reads` answers them UNAVAILABLE; `watch_error` refuses the table's watchers; until `accepts` is
    set, dialling takes for ever."""

    def __init__(self, cluster: FakeCluster, member_id: int) -> None:
        self.cluster = cluster
        self.member_id = member_id
        self.address = f"127.0.0.1:{2370 + member_id}"
        self.up = True
        self.term = 0
        self.leader = 0
        self.behind = 0
        self.policy = 0
        self.revision: int | None = None
        self.muted = self.deaf = self.forgets_replies = self.refuses_reads = self.leaving = False
        self.answers_after_s = self.round_trip_s = 0.0
        self.refusal_of_reads: errors.Error | None = None
        self.watch_error: Status | None = None
        self.accepts = trio.Event()
        self.accepts.set()
        self.dials = 0
        self.watch_metadata: list[Mapping[str, str]] = []
        self.reads: list[Read] = []
        self.batches: list[Batch] = []
        self.unary_calls: list[str] = []
        self.unary_metadata: Mapping[str, str] | None = None
        self.unary_replies: dict[str, Callable[[bytes], bytes]] = {}
        self.keep_alives: list[int] = []
        self.lost = trio.Event()
        self._watchers: list[MessageStream] = []
        self._streams: list[MessageStream] = []
        self.watching = FakeWatching(self)

    @property
    def streams(self) -> int:
        """Open ones, but for watches."""
        return len(self._streams)

    def update(self) -> TableUpdate:
        return TableUpdate(
            cluster_id=self.cluster.cluster_id,
            member_id=self.member_id,
            term=self.term,
            leader=self.leader,
            commit_index=self.cluster.commit_index,
            applied_index=self.cluster.commit_index - self.behind,
            leaving=self.leaving,
            policy=self.policy,
            revision=self.cluster.revision if self.revision is None else self.revision,
            election_timeout_ms=ELECTION_TIMEOUT_MS,
            compacted_revision=self.cluster.history.compacted,
        )

    def tell(self) -> None:
        """Push the present view to all watchers, as a node does on every change."""
        for watcher in self._watchers:
            with suppress(StreamEnded):  # the check of a connection leaves after the first update
                if not self.muted and not watcher.offer(self.update()):
                    raise AssertionError("the proxy does not read its watch")

    def kill(self) -> None:
        self.up = False
        self.lost.set()
        for stream in self._watchers:
            _reset(stream)
        self._watchers = []
        self.break_sessions()
        self.watching.break_streams()

    def break_sessions(self) -> None:
        """The session streams break, the node lives on."""
        for stream in self._streams:
            _reset(stream)
        self._streams = []

    def services(self) -> list[Service]:
        """The same node as services for the real transport."""
        return [
            Service(
                table_pb2.DESCRIPTOR.services_by_name["LeaderTable"],
                {"Watch": lambda request, call: self.serve_watch(call)},
            ),
            Service(session_pb2.DESCRIPTOR.services_by_name["Session"], {"Stream": self.serve_session}),
        ]

    async def serve_watch(self, stream: MessageStream) -> None:
        self.watch_metadata.append(stream.metadata)
        if self.watch_error is not None:
            raise self.watch_error
        first = self.update()
        first.members.extend(self.cluster.members())
        if not self.muted:
            stream.offer(first)
        self._watchers.append(stream)
        while stream in self._watchers:
            await trio.sleep(HEARTBEAT_S)
            if not self.muted and stream in self._watchers:
                try:
                    stream.offer(self.update())
                except StreamEnded, Status:
                    self._watchers.remove(stream)

    async def serve_session(self, stream: MessageStream) -> None:
        self._streams.append(stream)
        try:
            while True:
                requests = await stream.receive_all()
                if self.answers_after_s and not self.deaf:
                    await trio.sleep(self.answers_after_s)  # one commit for all that have arrived
                for request in requests:
                    if not self.deaf:
                        await self._answer(stream, request)
        except StreamEnded, Status:
            if stream in self._streams:
                self._streams.remove(stream)

    async def _answer(self, stream: MessageStream, request: Request) -> None:
        results, read_results, not_leader = list[Result](), list[ReadResult](), None
        for read in asked(request).reads:
            self.reads.append(read)
            if self.refusal_of_reads is not None:
                read_results.append(ReadResult(read.id, *failure_fields(self.refusal_of_reads.status())))
            elif self.refuses_reads:
                read_results.append(ReadResult(read.id, *errors.LEADER_CHANGED))
            elif 0 < _revision_of(read) < self.cluster.history.compacted:
                read_results.append(ReadResult(read.id, *errors.COMPACTED))
            else:
                kvs = [KeyValue(value=self.cluster.value)] if self.cluster.value else []
                body = RangeResponse(header=self.header(), kvs=kvs).SerializeToString()
                read_results.append(ReadResult(read.id, body=body))
        for batch in asked(request).batches:
            self.batches.append(batch)
            if self.leader != self.member_id:
                not_leader = NotLeader(leader=self.leader, term=self.term)
                continue
            for command in batch.commands:
                result = self.cluster.execute(batch.session, command)
                if result.code == errors.OK and batch.session:
                    result = result._replace(body=PutResponse(header=self.header()).SerializeToString())
                if not self.forgets_replies:
                    results.append(result)
        if results or read_results or not_leader is not None:
            await stream.send(encode_reply(results, read_results, not_leader))

    def handler(self, method: str) -> Callable[[MessageStream], Awaitable[None]]:
        """The handler of this method's streams."""
        return {
            "raftd.table.LeaderTable.Watch": self.serve_watch,
            "raftd.session.Session.Stream": self.serve_session,
            "etcdserverpb.Watch.Watch": self.watching.serve,
            "etcdserverpb.Lease.LeaseKeepAlive": self.serve_keep_alives,
            "v3electionpb.Election.Observe": self.serve_observe,
        }[method]

    def header(self) -> ResponseHeader:
        revision = self.cluster.revision if self.revision is None else self.revision
        return ResponseHeader(
            cluster_id=self.cluster.cluster_id,
            member_id=self.member_id,
            revision=revision,
            raft_term=self.term,
        )

    async def serve_keep_alives(self, stream: MessageStream) -> None:
        """Leases that are not in the cluster's `leases` have a TTL of 0."""
        self._streams.append(stream)
        while True:
            for request in await stream.receive_all():
                self.keep_alives.append(request.ID)
                if self.answers_after_s:
                    await trio.sleep(self.answers_after_s)
                if not self.deaf:
                    ttl = self.cluster.leases.get(request.ID, 0)
                    await stream.send(LeaseKeepAliveResponse(header=self.header(), ID=request.ID, TTL=ttl))

    async def serve_observe(self, stream: MessageStream) -> None:
        """The events in the cluster's `observed`, and then nothing."""
        self._streams.append(stream)
        for response in self.cluster.observed:
            await stream.send(response)
        await trio.sleep_forever()

    async def unary(self, name: str, request: bytes) -> bytes:
        self.unary_calls.append(name)
        if name in self.unary_replies:
            return self.unary_replies[name](request)
        if self.deaf:
            await self.lost.wait()
            raise Status(errors.UNAVAILABLE, "connection reset")
        if name == "Status":
            return StatusResponse(
                header=self.header(), version="3.6.8", leader=self.leader
            ).SerializeToString()
        members = [Member(ID=node.member_id) for node in self.cluster.nodes.values()]
        return MemberListResponse(header=self.header(), members=members).SerializeToString()


def _revision_of(read: Read) -> int:
    return 0 if read.txn else RangeRequest.FromString(read.request).revision


def _reset(stream: MessageStream) -> None:
    assert isinstance(stream, InMemoryStream), "only in-memory connections can be broken"
    stream.close(Status(errors.UNAVAILABLE, "connection reset"))


class FakeCluster:
    """`nodes` by member id; `executed` lists every execution of a command, in order. `refusal` decides a
    command's result without executing it. Reads find `value`, if there is one."""

    naming = "n{}"
    """How a member is named after its id."""

    def __init__(self, count: int = 3) -> None:
        self.cluster_id = 0xC1
        self.commit_index = 5_000
        self.revision = 1
        self.value = b""
        self.nodes = {member_id: FakeNode(self, member_id) for member_id in range(1, count + 1)}
        self.executed: list[tuple[int, int, bytes]] = []
        self.sessions: dict[int, dict[int, Result]] = {}
        self.refusal: Callable[[int, Command], Result | None] = lambda session, command: None
        self.history = FakeHistory()
        self.leases: dict[int, int] = {}
        self.observed: list[LeaderResponse] = []
        self.dialled: list[str] = []
        self.nursery: trio.Nursery
        self._last_session = 0

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes.values()]

    def members(self) -> list[TableMember]:
        return [
            TableMember(
                id=member_id, name=self.naming.format(member_id), client_urls=[f"http://{node.address}"]
            )
            for member_id, node in self.nodes.items()
        ]

    def write(self, key: bytes, value: bytes = b"v") -> int:
        """A put by somebody else; returns its revision."""
        self.revision += 1
        self.history.put(self.revision, key, value)
        self._notify_watchers()
        return self.revision

    def erase(self, *keys: bytes) -> int:
        """Deletes keys in one revision."""
        self.revision += 1
        self.history.delete(self.revision, keys)
        self._notify_watchers()
        return self.revision

    def _notify_watchers(self) -> None:
        for node in self.nodes.values():
            node.watching.changed()

    def elect(self, member_id: int, term: int, *, told: tuple[int, ...] | None = None) -> None:
        """The nodes `told` (all by default) hear of a new leader."""
        for node in self.nodes.values():
            if told is None or node.member_id in told:
                node.term, node.leader = term, member_id
                node.tell()

    def execute(self, session: int, command: Command) -> Result:
        """Each (session, sequence) once; a duplicate gets the stored result."""
        if (refused := self.refusal(session, command)) is not None:
            return refused._replace(session=session, sequence=command.sequence)
        if command.kind == Kind.REGISTER:
            self._last_session += 1
            self.sessions[self._last_session] = {}
            body = Registered(session=self._last_session).SerializeToString()
            return Result(session=session, sequence=command.sequence, body=body)
        results = self.sessions.get(session)
        if results is None:
            return Result(
                session, command.sequence, errors.FAILED_PRECONDITION, outcome=Outcome.SESSION_EXPIRED
            )
        if command.sequence not in results:
            self.revision += 1
            self.executed.append((session, command.sequence, command.request))
            results[command.sequence] = Result(session=session, sequence=command.sequence)
        return results[command.sequence]

    @asynccontextmanager
    async def dial(self, address: str) -> AsyncIterator[FakeChannel]:
        await trio.lowlevel.checkpoint()
        self.dialled.append(address)
        node = next((node for node in self.nodes.values() if node.address == address), None)
        if node is not None:
            node.dials += 1
            await node.accepts.wait()
        yield FakeChannel(self, node)


class FakeChannel:
    def __init__(self, cluster: FakeCluster, node: FakeNode | None) -> None:
        self._cluster = cluster
        self._node = node

    async def check_connections(self, check: object) -> None:
        """Each address has one node. `tests/integration/node/test_advertised_addresses.py` has those that do
        not."""

    async def ping(self) -> None:
        await trio.sleep(self._node.round_trip_s)

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
        as_chunks: bool = False,
    ) -> Any:
        await trio.lowlevel.checkpoint()
        if self._node is None or not self._node.up:
            raise Status(errors.UNAVAILABLE, "failed to connect")
        self._node.unary_metadata = metadata
        return await self._node.unary(method.name, request)

    @asynccontextmanager
    async def stream(
        self,
        method: MethodDescriptor,
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AsyncIterator[InMemoryStream]:
        """As with the real transport, a failure to connect shows when the stream is used."""
        ours, theirs = in_memory_pair(metadata)
        if self._node is None or not self._node.up:
            theirs.close(Status(errors.UNAVAILABLE, "failed to connect"))
        else:
            serve = self._node.handler(method.full_name)
            self._cluster.nursery.start_soon(self._serve, serve, theirs)
        try:
            yield ours
        finally:
            ours.close()

    @staticmethod
    async def _serve(serve: Callable[[MessageStream], Awaitable[None]], stream: InMemoryStream) -> None:
        try:
            await serve(stream)
            stream.close()
        except StreamEnded:
            stream.close()
        except Status as error:
            stream.close(error)
