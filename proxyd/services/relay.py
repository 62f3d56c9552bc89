"""Relays the session streams of raftd's own clients: commands go to the leader, and reads to followers.

Sessions and sequence numbers belong to the client, so it can resume at another proxy. While its stream is
open, proxyd keeps its pending commands and resends them to each new leader; the client never sees
`not_leader`. When the stream ends, proxyd drops them, and the client retries elsewhere.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from google.protobuf.message import DecodeError

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from proxyd.routing.reads import SERIALIZABLE_TAG, Reader, Reads
from proxyd.services.latency import Latencies, StreamSample
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.frontend.session_stream import SessionFrontend
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.lineage import check_lineage
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.commands import Results
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD
from raftd.shared.session.messages import (
    Batch,
    Command,
    Kind,
    Outcome,
    Read,
    ReadResult,
    Result,
    Written,
)
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.reads import WaitingRead
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Service
from raftd.shared.transport.stream import ServedStream, ends_its_call

_NO_REGISTRATION: Final = errors.Error(
    errors.INVALID_ARGUMENT, "session 0 is for commands that register a session, only"
)
IN_FLIGHT_PER_STREAM_MAX: Final = OPERATIONS // 8
"""With this many operations in flight, a session stream is not read."""


class Relay:
    """Handler of raftd.session.Session."""

    def __init__(
        self,
        table: LeaderTable,
        pipeline: Pipeline,
        reads: Reads,
        read_durations: Latencies,
        write_durations: Latencies,
    ) -> None:
        self.read_durations = read_durations
        self.write_durations = write_durations
        self.table = table
        self.pipeline = pipeline
        self.reads = reads
        self.relayed = 0
        self._opened = 0
        self._streams: set[RelayedStream] = set()
        self._draining = False

    def service(self) -> Service:
        return Service(session_pb2.DESCRIPTOR.services_by_name["Session"], {"Stream": self.stream})

    async def stream(self, call: Call) -> None:
        if self._draining:
            raise errors.STOPPED.not_done()
        check_lineage(call.metadata, self.table.cluster_id)
        self._opened += 1
        stream = RelayedStream(self, call, self._opened)
        self._streams.add(stream)
        try:
            await stream.serve()
        finally:
            self._streams.discard(stream)

    async def drain(self) -> None:
        """Stop accepting requests, and return once all accepted ones are answered and the streams have
        ended."""
        self._draining = True
        async with trio.open_nursery() as nursery:
            for stream in self._streams:
                nursery.start_soon(stream.drain)


class RelayedStream(SessionFrontend):
    """One client's stream.

    Invariants: `_sessions` maps each session with pending commands to their number, and `_commands` is the
    sum; `_registrations` holds the pending registrations; `_reads` counts the pending reads.
    """

    def __init__(self, relay: Relay, stream: ServedStream, number: int) -> None:
        super().__init__(stream)
        self._relay = relay
        self._number = number
        self._table, self._pipeline, self._router = relay.table, relay.pipeline, relay.reads
        self._reader = Reader(ConnectionState(), self._on_read_results, stream.fail, self._has_capacity)
        self._sessions: dict[int, int] = {}
        self._commands = 0
        self._registrations: set[int] = set()
        self._reads = 0
        self._read_sample = StreamSample(relay.read_durations)
        self._command_sample = StreamSample(relay.write_durations)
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
            self._drop_all()
            self._replies.drop()
            self._ended.set()

    async def drain(self) -> None:
        """Receive no more requests, and end once all that were received are answered."""
        self._receiving.cancel()
        await self._ended.wait()

    async def _finish_pending(self) -> None:
        while self._in_flight() or self._replies.backlog.size_bytes:
            await self._wait_change()

    def _is_full(self) -> bool:
        return super()._is_full() or self._in_flight() >= IN_FLIGHT_PER_STREAM_MAX or bool(self._reader.held)

    def _read_capacity(self) -> int:
        return config.MAX_STREAM_READS - self._reads

    @ends_its_call
    def _has_capacity(self) -> bool:
        return self._replies.backlog.free_bytes >= 0

    def _on_reply_sent(self) -> None:
        if self._reader.held:
            self._router.resume(self._reader, self._replies.backlog.free_bytes)
        super()._on_reply_sent()

    def _in_flight(self) -> int:
        return self._commands + len(self._registrations) + self._reads

    def _recount(self, session: int) -> None:
        """Recount a session's pending commands."""
        waiting = self._pipeline.waiting_for(session, self._on_results)
        self._commands += waiting - self._sessions.pop(session, 0)
        if waiting:
            self._sessions[session] = waiting

    def _drop_all(self) -> None:
        for session in self._sessions:
            self._pipeline.withdraw_all(session, self._on_results)
        for number in self._registrations:
            self._pipeline.withdraw(0, number)
        self._router.withdraw(self._reader)

    # Requests.

    def _start_commands(self, batch: Batch) -> None:
        if batch.session:
            self._relay_commands(batch)
        else:
            self._take_registrations(batch.commands)

    def _relay_commands(self, batch: Batch) -> None:
        """Queue the commands of one batch, which are sent to the leader together."""
        session, first_outstanding, numbers, kinds, requests, remaining_ms = self._without_large(batch)
        size = sum(map(len, requests)) + COMMAND_BYTES_OVERHEAD * len(requests)
        if not self._pipeline.has_capacity(size, len(requests)):
            for number in numbers:
                self._refuse(session, number, errors.TOO_MANY_REQUESTS)
        elif requests:
            deadlines = {ms: self._deadline(ms) for ms in set(remaining_ms)}
            columns = numbers, kinds, requests, map(deadlines.__getitem__, remaining_ms)
            waiting = list(zip(*columns, strict=True))
            self._relay.relayed += len(waiting)
            self._command_sample.on_arrived(session, numbers[-1], alone=not self._commands)
            self._pipeline.take(session, first_outstanding, waiting, self._on_results, self._number)
            self._recount(session)

    def _without_large(self, batch: Batch) -> Batch:
        """Refuse the commands that are too large for a shared stream, and return the rest."""
        if max(map(len, batch.requests), default=0) <= REQUEST_BYTES_MAX:
            return batch
        fitting = []
        for command in batch.commands:
            if len(command.request) <= REQUEST_BYTES_MAX:
                fitting.append(command)
            else:
                self._refuse(batch.session, command.sequence, errors.REQUEST_TOO_LARGE)
        return Batch.of(batch.session, batch.first_outstanding, fitting)

    def _take_registrations(self, commands: Sequence[Command]) -> None:
        for correlation, kind, _, remaining_ms in commands:
            if kind != Kind.REGISTER:
                self._refuse(0, correlation, _NO_REGISTRATION)
            elif not self._pipeline.has_capacity(COMMAND_BYTES_OVERHEAD):
                self._refuse(0, correlation, errors.TOO_MANY_REQUESTS)
            else:
                self._register(correlation, self._deadline(remaining_ms))

    def _register(self, correlation: int, deadline: float) -> None:
        finish = partial(self._on_registered, correlation)
        self._registrations.add(self._pipeline.register(deadline, finish))

    @ends_its_call
    def _on_registered(self, correlation: int, result: Result) -> None:
        self._registrations.discard(result.sequence)
        self._on_results([result._replace(sequence=correlation)])

    def _refuse(self, session: int, number: int, error: errors.Error) -> None:
        self._reply([Result(session, number, *error, outcome=Outcome.NOT_DONE)])

    def _start_reads(self, reads: Sequence[Read]) -> None:
        deadlines = {ms: self._deadline(ms) for ms in {read.remaining_ms for read in reads}}
        client = self._reader.connection.number
        linearizable: list[WaitingRead] = []
        serializable: list[WaitingRead] = []
        for read_id, request, txn, min_revision, remaining_ms, _ in reads:
            target = serializable if _is_serializable(request, txn) else linearizable
            target.append(WaitingRead(read_id, request, txn, min_revision, deadlines[remaining_ms], client))
        self._read_sample.on_arrived(0, reads[-1].id, alone=not self._reads)
        self._reads += len(reads)
        self._router.start(self._reader, linearizable, serializable=False)
        self._router.start(self._reader, serializable, serializable=True)

    def _deadline(self, remaining_ms: int) -> float:
        deadline = trio.current_time() + remaining_ms / 1000 if remaining_ms else float("inf")
        return waiting_deadline(self._table, deadline)

    # Results.

    @ends_its_call
    def _on_read_results(self, results: Sequence[ReadResult]) -> None:
        self._reads -= len(results)
        self._read_sample.on_answered(0, [result.id for result in results])
        self._replies.add_read_results(results)
        self._send()

    @ends_its_call
    def _on_results(self, results: Results) -> None:
        session = results.session if isinstance(results, Written) else results[0].session
        self._recount(session)
        if isinstance(results, Written) and not results.sequences:
            # The client has resumed its session on another stream.
            self._changed.set()
            return
        # The client's serializable reads must see its writes. The last result has the highest revision.
        if isinstance(results, Written):
            self._command_sample.on_answered(session, results.sequences)
            connection = self._reader.connection
            connection.revision = max(connection.revision, results.last_revision)
            self._replies.add_written(results)
            self._send()
            return
        self._command_sample.on_answered(session, [result.sequence for result in results])
        if session and results[-1].body:
            self._reader.connection.on_replies([results[-1].body])
        if any(result.outcome == Outcome.NOT_DONE for result in results):
            results = [self._explain_timeout(result) for result in results]
        self._reply(results)

    def _explain_timeout(self, result: Result) -> Result:
        """If a command timed out without being executed, put the reason into its error text."""
        if result.outcome == Outcome.NOT_DONE and errors.TIMEOUT.matches(result):
            code, text = timeout_error(self._table)
            return Result(result.session, result.sequence, code, text, outcome=result.outcome)
        return result

    def _reply(self, results: Sequence[Result]) -> None:
        self._replies.add_results(results)
        self._send()

    def _send(self) -> None:
        """Send at once if nothing else is pending; otherwise batch with this turn's other replies."""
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
