"""Admits the batches of a session stream, and accounts for them as for calls.

A batch counts as finished when its last operation is. Only the metrics and the audit log track individual
operations.
"""

import math
import time
from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final

from raftd.serving.admission.admission import CallTicket
from raftd.serving.admission.lanes import Lane, Ticket
from raftd.serving.admission.operation_counts import READS, OperationCounts
from raftd.serving.usage.operations import OF_KIND
from raftd.serving.usage.registry import caller_of
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.session.messages import Batch, Outcome, Read, ReadResult, Result, Written

_UNKNOWN_OPERATION: Final = ("Session", b"")
_ABANDONED: Final = Status(errors.CANCELLED, "the stream ended, or the leader changed", Outcome.UNKNOWN)

Admitted = Callable[[Batch | None, Sequence[Read], Status | None], None]
"""Called with commands or else reads: to execute them, or to answer them with a refusal. Never raises."""
ABANDONED_AFTER_S: Final = 2 * REQUEST_TIMEOUT_S
"""A batch that is unanswered for this long no longer counts as in flight."""


class BatchTicket(Ticket):
    """The ticket of a batch. Its operations have a `session`, and within that the ascending `numbers`."""

    def __init__(
        self, meter: StreamMeter, lane: Lane, session: int, numbers: Sequence[int], size_bytes: int
    ) -> None:
        super().__init__(meter.client, lane, len(numbers), size_bytes)
        self.meter = meter
        self.session = session
        self.numbers = numbers
        self.last_number: int = numbers[-1]

    def start(self) -> None:
        self.meter.on_decided(self, None)

    def refuse(self, status: Status) -> None:
        self.meter.on_decided(self, status)

    def remaining_s(self) -> float:
        timeouts_ms = self.timeouts_ms()
        # A batch without a deadline may wait indefinitely, because its stream is not read meanwhile.
        return max(timeouts_ms) / 1000 - (time.monotonic() - self.began_at) if all(timeouts_ms) else math.inf

    @abstractmethod
    def timeouts_ms(self) -> Sequence[int]:
        """Return the time that each operation had left when it was sent; 0 for no deadline."""

    @abstractmethod
    def operation(self, index: int) -> tuple[str, bytes]:
        """Return the name and request of one operation."""

    @abstractmethod
    def pass_to(self, on_admitted: Admitted, refusal: Status | None) -> None: ...


class ReadTicket(BatchTicket):
    def __init__(self, meter: StreamMeter, reads: Sequence[Read]) -> None:
        size_bytes = sum([len(read.request) for read in reads])
        super().__init__(meter, meter.admission.lanes.reads, READS, [read.id for read in reads], size_bytes)
        self._reads = reads

    def timeouts_ms(self) -> Sequence[int]:
        return [read.remaining_ms for read in self._reads]

    def operation(self, index: int) -> tuple[str, bytes]:
        return "Txn" if self._reads[index].txn else "Range", self._reads[index].request

    def pass_to(self, on_admitted: Admitted, refusal: Status | None) -> None:
        on_admitted(None, self._reads, refusal)


class CommandTicket(BatchTicket):
    def __init__(self, meter: StreamMeter, batch: Batch) -> None:
        size_bytes = sum(map(len, batch.requests))
        super().__init__(meter, meter.admission.lanes.commands, batch.session, batch.sequences, size_bytes)
        self._batch = batch

    def timeouts_ms(self) -> Sequence[int]:
        return self._batch.remaining_ms

    def operation(self, index: int) -> tuple[str, bytes]:
        return OF_KIND.get(self._batch.kinds[index], "Session"), self._batch.requests[index]

    def pass_to(self, on_admitted: Admitted, refusal: Status | None) -> None:
        on_admitted(self._batch, (), refusal)


class StreamMeter:
    """One client's session stream, whose call has `ticket`. The owner must call `close`."""

    def __init__(self, ticket: CallTicket, on_admitted: Admitted) -> None:
        self.admission = ticket.account.admission
        self.client = ticket.client
        self._clients = self.admission.clients
        self._call = ticket.call
        self._on_admitted = on_admitted
        self._undecided_ticket: BatchTicket | None = None
        self._flights: dict[int, dict[int, BatchTicket]] = {}
        """The batches in flight, by session, and by the number of the last operation."""
        self._operations_to_audit: dict[tuple[int, int], tuple[str, bytes]] = {}
        """The unanswered operations by session and number, if there is an audit log."""
        self._counts = OperationCounts(self.admission.traffic, ticket.call)
        self._sweep = self._expire
        self.admission.sweeps[self._sweep] = None

    def admit(self, batch: Batch | None, reads: Sequence[Read]) -> None:
        """Pass commands or else reads to `on_admitted`, now or in turn. The caller must not admit another
        batch until then."""
        ticket = ReadTicket(self, reads) if batch is None else CommandTicket(self, batch)
        if batch is None:
            self._counts.on_reads(reads, ticket.numbers)
        else:
            self._counts.on_commands(batch)
        if ticket.last_number in self._flights.get(ticket.session, ()):
            ticket.pass_to(self._on_admitted, None)  # a retry of one in flight is not counted again
        else:
            self._undecided_ticket = ticket
            self.admission.admit(ticket)

    def on_decided(self, ticket: BatchTicket, refusal: Status | None) -> None:
        self._undecided_ticket = None
        self._flights.setdefault(ticket.session, {})[ticket.last_number] = ticket
        if self._clients.audit is not None and ticket.session:
            for index, number in enumerate(ticket.numbers):
                self._operations_to_audit[ticket.session, number] = ticket.operation(index)
        ticket.pass_to(self._on_admitted, refusal)

    # Results.

    def on_written(self, written: Written) -> None:
        if self._operations_to_audit:
            self.on_results(written.results())
            return
        self._counts.on_written(written)
        if flights := self._flights.get(written.session):
            for sequence in written.sequences:
                if sequence in flights:
                    self._finish(flights[sequence], reply_bytes=0, is_refused=False)

    def on_results(self, results: Sequence[Result]) -> None:
        self._counts.on_results(results)
        for session, sequence, code, text, body, outcome in results:
            is_refused = False
            if code or self._operations_to_audit:
                known_outcome = Outcome.NOT_DONE if outcome <= Outcome.NOT_DONE else Outcome.UNKNOWN
                is_ok = code == errors.OK and outcome == Outcome.DEFINITE
                is_refused = self._record(
                    session, sequence, body if is_ok else Status(code, text, known_outcome)
                )
            flights = self._flights.get(session)
            if flights is not None and sequence in flights:
                self._finish(flights[sequence], len(body), is_refused)

    def on_read_results(self, results: Sequence[ReadResult]) -> None:
        self._counts.on_read_results(results)
        flights = self._flights.get(READS, {})
        for number, code, text, body in results:
            is_refused = False
            if code or self._operations_to_audit:
                is_refused = self._record(READS, number, Status(code, text) if code else body)
            if number in flights:
                self._finish(flights[number], len(body), is_refused)

    def _record(self, session: int, number: int, answer: bytes | Status) -> bool:
        """Count and audit the result of one operation. Return True if it is a refusal."""
        audited = self._operations_to_audit.pop((session, number), None)
        operation, request = audited or _UNKNOWN_OPERATION
        if isinstance(answer, Status) and errors.is_refusal(answer):
            operation, request = audited or self._operation_in_flight(session, number)
            self._clients.on_refused(self.client, self._call, operation, request, answer)
            return True
        if self._clients.audit is not None and session != READS and operation != "Session":
            self._clients.audit.add(caller_of(self.client, self._call), operation, request, answer)
        return False

    def _operation_in_flight(self, session: int, number: int) -> tuple[str, bytes]:
        for ticket in self._flights.get(session, {}).values():
            if ticket.numbers[0] <= number <= ticket.last_number:
                return ticket.operation(bisect_left(ticket.numbers, number))
        return _UNKNOWN_OPERATION

    def _finish(self, ticket: BatchTicket, reply_bytes: int, is_refused: bool) -> None:
        """End a batch. For the usage statistics, its last result represents all of its results."""
        clients = self._clients
        samples = clients.samples
        now = time.monotonic()
        self._release(ticket, now)
        samples.countdown -= ticket.count
        while samples.countdown <= 0:
            operation, request = ticket.operation(ticket.count - 1 + samples.countdown)
            samples.add(self.client.name, operation, request, reply_bytes, is_refused)
        if now - ticket.began_at > clients.slow.threshold_s:
            operation, request = ticket.operation(-1)
            fields: dict[str, object] = {"reply_bytes": reply_bytes, "batch": ticket.count}
            times = ticket.began_at, min(ticket.admitted_at, now), now
            clients.log_slow(self.client, self._call, operation, request, times, fields)

    def _release(self, ticket: BatchTicket, now: float) -> None:
        flights = self._flights[ticket.session]
        del flights[ticket.last_number]
        if not flights and ticket.session != READS:
            del self._flights[ticket.session]
        self.admission.release(ticket, now)

    def _in_flight(self) -> list[BatchTicket]:
        return [ticket for flights in self._flights.values() for ticket in flights.values()]

    def _expire(self, now: float) -> None:
        """Release the batches that may never be answered, because their session has moved to another
        stream."""
        self._counts.expire()
        for ticket in self._in_flight():
            if now - ticket.admitted_at > ABANDONED_AFTER_S:
                self._release(ticket, now)

    def on_session_moved(self, session: int) -> None:
        """Leave the counting of a session's pending commands to the stream on which it has been resumed."""
        self._counts.abandon(session)

    def drop_commands(self) -> None:
        """Release all commands in flight, which will get no results on this stream."""
        self._counts.abandon_commands()
        for ticket in self._in_flight():
            if ticket.session != READS:
                self._release(ticket, time.monotonic())
        for session, number in list(self._operations_to_audit):
            if session != READS:
                self._record(session, number, _ABANDONED)

    def close(self) -> None:
        self.drop_commands()
        self._counts.abandon(READS)
        for ticket in self._in_flight():
            self._release(ticket, time.monotonic())
        if self._undecided_ticket is not None:
            self.admission.release(self._undecided_ticket, time.monotonic())
        del self.admission.sweeps[self._sweep]
