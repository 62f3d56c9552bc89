"""Relays the session streams of raftd's own clients: commands go to the leader, and reads to followers.

Sessions and sequence numbers belong to the client, so it can resume at another proxy. While its stream is
open, proxyd keeps its pending commands and resends them to each new leader; the client never sees
`not_leader`. When the stream ends, proxyd drops them, and the client retries elsewhere.
"""

from collections.abc import Container, Sequence
from typing import Final

import trio
from google.protobuf.message import DecodeError

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from proxyd.routing.reads import SERIALIZABLE_TAG, Reader, Reads
from raftd.serving.frontend.relayed_commands import RelayedCommands
from raftd.serving.frontend.session_stream import SessionFrontend
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.lineage import check_lineage
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.commands import Results
from raftd.shared.session.messages import (
    Batch,
    Outcome,
    Read,
    ReadResult,
    Result,
    Written,
)
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.reads import WaitingRead
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import ServedStream, ends_its_call

IN_FLIGHT_PER_STREAM_MAX: Final = OPERATIONS // 8
"""With this many operations in flight, a session stream is not read."""


class Relay:
    """Handler of raftd.session.Session."""

    def __init__(self, table: LeaderTable, pipeline: Pipeline, read_router: Reads) -> None:
        self.table = table
        self.pipeline = pipeline
        self.read_router = read_router
        self.commands_relayed = self.commands_executed = 0
        self._streams_opened = 0
        self._streams: dict[RelayedStream, str] = {}
        """The open streams, each with its client's address."""
        self._draining = False

    def service(self) -> Service:
        return Service(session_pb2.DESCRIPTOR.services_by_name["Session"], {"Stream": self.stream})

    async def stream(self, call: Call) -> None:
        if self._draining:
            raise errors.STOPPED.not_done()
        check_lineage(call.metadata, self.table.cluster_id)
        self._streams_opened += 1
        stream = RelayedStream(self, call, self._streams_opened)
        self._streams[stream] = call.peer
        try:
            await stream.serve()
        finally:
            del self._streams[stream]

    def end_streams(self, peers: Container[str]) -> None:
        """End the streams of these peers, each once its accepted requests are answered."""
        for stream, peer in self._streams.items():
            if peer in peers:
                stream.stop_receiving()

    async def drain(self) -> None:
        """Stop accepting requests, and return once all accepted ones are answered and the streams have
        ended."""
        self._draining = True
        async with trio.open_nursery() as nursery:
            for stream in self._streams:
                nursery.start_soon(stream.drain)


class RelayedStream(SessionFrontend):
    """One client's stream."""

    def __init__(self, relay: Relay, stream: ServedStream, number: int) -> None:
        super().__init__(stream)
        self._relay = relay
        self._table, self._read_router = relay.table, relay.read_router
        self._reader = Reader(ConnectionState(), self._on_read_results, stream.fail, self._has_capacity)
        self._commands = RelayedCommands(
            stream, relay.pipeline, self._on_results, self._deadline, number=number
        )
        self._pending_reads = 0
        self._receiving = trio.CancelScope()
        self._ended = trio.Event()

    async def serve(self) -> None:
        """Serve until the client closes its side."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replies.run)
                with self._receiving:
                    await self._receive()
                if self._receiving.cancelled_caught:
                    await self._finish_pending()
                nursery.cancel_scope.cancel()
        finally:
            self._commands.drop_all()
            self._read_router.withdraw(self._reader)
            self._replies.drop()
            self._ended.set()

    def stop_receiving(self) -> None:
        """Receive no more requests, and end once all that were received are answered."""
        self._receiving.cancel()

    async def drain(self) -> None:
        self.stop_receiving()
        await self._ended.wait()

    async def _finish_pending(self) -> None:
        while self._in_flight() or self._replies.backlog.size_bytes:
            await self._changed.park()

    def _is_full(self) -> bool:
        return super()._is_full() or self._in_flight() >= IN_FLIGHT_PER_STREAM_MAX or bool(self._reader.held)

    def _read_capacity(self) -> int:
        return config.MAX_STREAM_READS - self._pending_reads

    @ends_its_call
    def _has_capacity(self) -> bool:
        return self._replies.backlog.free_bytes >= 0

    def _on_reply_sent(self) -> None:
        if self._reader.held:
            self._read_router.resume(self._reader, self._replies.backlog.free_bytes)
        super()._on_reply_sent()

    def _in_flight(self) -> int:
        return self._commands.in_flight + self._pending_reads

    # Requests.

    def _start_commands(self, batch: Batch) -> None:
        self._relay.commands_relayed += len(self._commands.start(batch))

    def _start_reads(self, reads: Sequence[Read]) -> None:
        deadlines = {ms: self._deadline(ms) for ms in {read.remaining_ms for read in reads}}
        client = self._reader.connection.number
        linearizable: list[WaitingRead] = []
        serializable: list[WaitingRead] = []
        for read_id, request, txn, min_revision, remaining_ms, _ in reads:
            target = serializable if _is_serializable(request, txn) else linearizable
            target.append(WaitingRead(read_id, request, txn, min_revision, deadlines[remaining_ms], client))
        self._pending_reads += len(reads)
        self._read_router.start(self._reader, linearizable, serializable=False)
        self._read_router.start(self._reader, serializable, serializable=True)

    def _deadline(self, remaining_ms: int) -> float:
        deadline = current_time() + remaining_ms / 1000 if remaining_ms else float("inf")
        return waiting_deadline(self._table, deadline)

    # Results.

    @ends_its_call
    def _on_read_results(self, results: Sequence[ReadResult]) -> None:
        self._pending_reads -= len(results)
        self._replies.add_read_results(results)
        self._send()

    def _on_results(self, results: Results) -> None:
        if not isinstance(results, Written):
            self._on_individual_results(results)
        elif results.sequences:
            self._on_written(results)
        else:
            self._on_session_moved(results.session)

    def _on_session_moved(self, session: int) -> None:
        """Note that the client has resumed its session on another stream."""
        if self._replies.meter is not None:
            self._replies.meter.on_session_moved(session)
        self._changed.unpark_all()

    def _on_written(self, written: Written) -> None:
        self._relay.commands_executed += len(written.sequences)
        # The client's serializable reads must see its writes.
        connection = self._reader.connection
        connection.revision = max(connection.revision, written.last_revision)
        self._replies.add_written(written)
        self._send()

    def _on_individual_results(self, results: Sequence[Result]) -> None:
        executed = sum(
            [result.outcome == Outcome.DEFINITE and result.code == errors.OK for result in results]
        )
        self._relay.commands_executed += executed
        # The client's serializable reads must see its writes. The last result has the highest revision.
        if results[0].session and results[-1].body:
            self._reader.connection.on_replies([results[-1].body])
        if any(result.outcome == Outcome.NOT_DONE for result in results):
            results = [self._explain_timeout(result) for result in results]
        self._replies.add_results(results)
        self._send()

    def _explain_timeout(self, result: Result) -> Result:
        """If a command timed out without being executed, put the reason into its error text."""
        if result.outcome == Outcome.NOT_DONE and errors.TIMEOUT.matches(result):
            code, text = timeout_error(self._table)
            return Result(result.session, result.sequence, code, text, outcome=result.outcome)
        return result

    def _send(self) -> None:
        """Send at once if nothing else is pending; otherwise send at the end of this turn of the event loop,
        together with other replies."""
        if self._in_flight():
            self._replies.send_soon()
        else:
            self._replies.send_now()


def _is_serializable(request: bytes, txn: bool) -> bool:
    """True for a serializable read. A malformed request counts as linearizable; raftd will refuse it."""
    if SERIALIZABLE_TAG not in request:
        return False
    try:
        if txn:
            return is_serializable(rpc_pb2.TxnRequest.FromString(request))
        return rpc_pb2.RangeRequest.FromString(request).serializable
    except DecodeError:
        return False
