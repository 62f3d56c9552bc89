"""Servers in memory that a `Client` can dial: nodes of one cluster.

They execute requests with raftd's real `StateMachine`, so their answers are raftd's.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest
import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from clientctl.cli.fast_start import connection as blocking
from clientctl.connection import link
from raftd.core.messages import Entry, EntryKind
from raftd.kv import TABLES, StateMachine
from raftd.kv.schema.log_entry import Command as LoggedCommand
from raftd.kv.schema.log_entry import Group
from raftd.kv.schema.payload_codec import encode_payload
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.session_pb2 import NotLeader, Reply, Request
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.reasons import Reason
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.messages import Command, Kind, ReadResult, Result
from raftd.shared.transport.client.channel import not_connected
from raftd.shared.transport.stream import StreamEnded
from tests.support.kv.memory_transaction import MemoryTransaction
from tests.support.kv.replica import named
from tests.support.session_messages import asked
from tests.support.streams import InMemoryStream, in_memory_pair

CLUSTER_ID, TERM = 0xC1, 7


@dataclass
class Store:
    """The replicated state: one log, executed at once."""

    machine: StateMachine = field(default_factory=StateMachine)
    transaction: MemoryTransaction = field(default_factory=lambda: MemoryTransaction(TABLES))
    index: int = 1

    def execute(self, session: int, first_outstanding: int, command: Command) -> Result:
        logged = LoggedCommand(command.kind, command.sequence, command.request)
        payload = encode_payload(0, [Group.of(session, first_outstanding, (logged,))])
        self.index += 1
        entry = Entry(self.index, TERM, EntryKind.COMMANDS, payload)
        (result,) = named(self.machine.apply(self.transaction, entry))
        return result

    def read(self, request: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest) -> Message:
        if isinstance(request, rpc_pb2.TxnRequest):
            return rpc_pb2.TxnResponse.FromString(b"".join(self.machine.read_txn(self.transaction, request)))
        reply = b"".join(self.machine.range(self.transaction, request))
        return rpc_pb2.RangeResponse.FromString(reply)


@dataclass
class Node:
    """One server. Without `sessions` it behaves as an etcd; without `leads` it sends commands to
    `leader_urls`.
    """

    store: Store
    member_id: int = 1
    up: bool = True
    leads: bool = True
    sessions: bool = True
    silent: bool = False
    withholds_table: bool = False
    # The code that reads are refused with.
    refuses_reads: int = errors.OK
    leader_urls: tuple[str, ...] = ()
    dialled: int = 0
    writes: int = 0
    reads: int = 0
    min_revision: int = 0
    """Of the last read on the session stream."""
    defragmented: int = 0
    lacks_space: set[int] = field(default_factory=set)
    """Members whose alarm NOSPACE is raised."""
    stays_full: int = 0
    """The member among them whose alarm cannot be cleared."""
    streams: list[InMemoryStream] = field(default_factory=list)
    waiting_calls: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)
    """Unary calls that a silent node has not answered."""
    latency_s: Callable[[], float] | None = None

    async def pause(self) -> None:
        if self.latency_s is not None:
            await trio.sleep(self.latency_s())

    def break_streams(self) -> None:
        for stream in self.streams:
            stream.close(Status(errors.UNAVAILABLE, "Socket closed"))
        self.streams.clear()

    def kill(self) -> None:
        self.up = False
        self.waiting_calls.unpark_all()
        self.break_streams()

    # The session stream

    async def serve(self, stream: InMemoryStream) -> None:
        try:
            while True:
                for request in await stream.receive_all():
                    await self.pause()
                    reply = self.answer(request)
                    await self.pause()
                    if not self.silent:
                        await stream.send(reply)
        except StreamEnded, Status:
            pass
        except trio.Cancelled:  # the client has closed its channel
            stream.close(Status(errors.UNAVAILABLE, "the channel is closed"))
            raise

    def answer(self, request: Request) -> Reply:
        results, read_results, not_leader = list[Result](), list[ReadResult](), None
        for read in asked(request).reads:
            self.reads += 1
            self.min_revision = read.min_revision
            kind = rpc_pb2.TxnRequest if read.txn else rpc_pb2.RangeRequest
            try:
                if self.refuses_reads:
                    raise Status(self.refuses_reads, "refused")
                body = self.complete(self.store.read(kind.FromString(read.request)))
                read_results.append(ReadResult(read.id, body=body))
            except Status as status:
                read_results.append(ReadResult(read.id, status.code, status.text))
        for batch in asked(request).batches:
            if not self.leads:
                not_leader = NotLeader(leader=1 if self.leader_urls else 0, client_urls=self.leader_urls)
                continue
            for command in batch.commands:
                self.writes += 1
                result = self.store.execute(batch.session, batch.first_outstanding, command)
                if batch.session and result.body:
                    result = result._replace(body=result.body + self.header().SerializeToString())
                results.append(result)
        return encode_reply(results, read_results, not_leader)

    def header(self) -> rpc_pb2.PutResponse:
        header = rpc_pb2.ResponseHeader(cluster_id=CLUSTER_ID, member_id=self.member_id, raft_term=TERM)
        return rpc_pb2.PutResponse(header=header)

    def complete(self, message: Message) -> bytes:
        return message.SerializeToString() + self.header().SerializeToString()

    # Unary calls

    def unary(self, method: str, request: Any) -> Message:
        match method:
            case "Range":
                if self.refuses_reads:
                    raise Status(self.refuses_reads, "refused")
                self.reads += 1
                return rpc_pb2.RangeResponse.FromString(self.complete(self.store.read(request)))
            case "Put":
                return self.write(Kind.PUT, request, rpc_pb2.PutResponse())
            case "DeleteRange":
                return self.write(Kind.DELETE_RANGE, request, rpc_pb2.DeleteRangeResponse())
            case "Txn":
                return self.write(Kind.TXN, request, rpc_pb2.TxnResponse())
            case "Compact":
                return self.write(Kind.COMPACT, request, rpc_pb2.CompactionResponse())
            case "Status":
                header = self.header().header
                return rpc_pb2.StatusResponse(
                    header=header, version="3.6.8", dbSize=20480, leader=1, raftIndex=self.store.index
                )
            case "MemberList":
                member = rpc_pb2.Member(ID=1, name="n1", clientURLs=["http://127.0.1.1:1"])
                return rpc_pb2.MemberListResponse(header=self.header().header, members=[member])
            case "Alarm":
                raised = [
                    rpc_pb2.AlarmMember(memberID=it, alarm=rpc_pb2.NOSPACE) for it in sorted(self.lacks_space)
                ]
                if request.action == rpc_pb2.AlarmRequest.DEACTIVATE:
                    raised = [it for it in raised if it.memberID == request.memberID != self.stays_full]
                    self.lacks_space -= {it.memberID for it in raised}
                return rpc_pb2.AlarmResponse(alarms=raised)
            case "Defragment":
                self.defragmented += 1
                return rpc_pb2.DefragmentResponse()
        raise Status(errors.UNIMPLEMENTED, f"unknown method {method}")

    def write(self, kind: Kind, request: Message, reply: Message) -> Message:
        self.writes += 1
        result = self.store.execute(0, 0, Command(0, kind, request.SerializeToString()))
        if result.code:
            raise Status(result.code, result.text)
        reply.ParseFromString(result.body + self.header().SerializeToString())
        return reply


class Network:
    """Addresses and the nodes behind them; `dial` is a client's `Dial`."""

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self.nodes = nodes

    @asynccontextmanager
    async def dial(self, address: str) -> AsyncIterator[_Link]:
        node = self.nodes.get(address)
        if node is not None:
            node.dialled += 1
        failure: Status | None = None
        async with trio.open_nursery() as nursery:
            try:
                yield _Link(address, node, nursery)
            except Status as status:
                failure = status
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure


def connect_only_to(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """Have `clientctl` dial in this network, and find nothing at the real addresses."""

    def refuse(*_: object) -> None:
        raise ConnectionRefusedError

    monkeypatch.setattr(link, "dial", network.dial)
    monkeypatch.setattr(blocking, "dial", refuse)


class _Link:
    def __init__(self, address: str, node: Node | None, nursery: trio.Nursery) -> None:
        self._address, self._node, self._nursery = address, node, nursery

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        await trio.lowlevel.checkpoint()
        node = self._connected()
        if node.silent:
            with trio.move_on_after(timeout or 0):
                await node.waiting_calls.park()
                raise Status(errors.UNAVAILABLE, "Socket closed")
            raise Status(errors.DEADLINE_EXCEEDED, "Deadline Exceeded")
        return node.unary(method.name, request)

    @asynccontextmanager
    async def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AsyncIterator[InMemoryStream]:
        ours, theirs = in_memory_pair()
        try:
            node = self._connected()
            if node.sessions and (node.withholds_table or method.containing_service.name != "LeaderTable"):
                node.streams.append(theirs)
                self._nursery.start_soon(node.serve, theirs)
            elif node.sessions:
                theirs.offer(TableUpdate(cluster_id=CLUSTER_ID, member_id=node.member_id, leader=1))
            else:
                theirs.close(Status(errors.UNIMPLEMENTED, "unknown service raftd.session.Session"))
        except Status as status:
            theirs.close(status)
        yield ours
        ours.close()

    def _connected(self) -> Node:
        if self._nursery.cancel_scope.cancel_called:  # like a real channel that another task has closed
            raise Status(errors.UNAVAILABLE, "the channel is closed", Outcome.NOT_DONE)
        if self._node is None or not self._node.up:
            raise not_connected(self._address, Reason.CONNECTION_REFUSED, "refused")
        return self._node
