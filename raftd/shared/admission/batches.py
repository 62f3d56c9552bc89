"""Does for the operations of a session stream what `raftd.shared.usage.registry` does for unary calls.

The unit is a batch, which counts as finished when its last operation is. Only the audit log needs each one.
"""

import time
from collections.abc import Sequence
from typing import Final

from raftd.shared import errors
from raftd.shared.admission.lanes import Lane
from raftd.shared.errors import Status
from raftd.shared.session.messages import Batch, Outcome, Read, ReadResult, Result, Written
from raftd.shared.transport.call import Call
from raftd.shared.usage import limits
from raftd.shared.usage.operations import OF_KIND
from raftd.shared.usage.registry import Clients

_READS: Final = -1
"""Stands for the session of reads, which have none."""
_ABANDONED: Final = Status(
    errors.CANCELLED, "the stream ended, or the leader changed", errors.UNKNOWN_OUTCOME
)


class Flight:
    """A batch of commands or reads, from its arrival to its last result."""

    def __init__(self, batch: Batch | None, reads: Sequence[Read]) -> None:
        self.batch = batch
        self.reads = reads
        if batch is None:
            self.session, self.last, self.count = _READS, reads[-1].id, len(reads)
            self.size_bytes = sum([len(read.request) for read in reads])
        else:
            self.session, self.last, self.count = batch.session, batch.sequences[-1], len(batch.kinds)
            self.size_bytes = sum(map(len, batch.requests))
        self.is_large = self.size_bytes > self.count * limits.LARGE_REQUEST_BYTES
        self.cost = self.size_bytes if self.is_large else self.count
        self.lane: Lane | None = None
        self.began_at = self.admitted_at = time.monotonic()

    def operation(self, index: int) -> tuple[str, bytes]:
        """Return the name and request of one operation."""
        if self.batch is None:
            return "Txn" if self.reads[index].txn else "Range", self.reads[index].request
        return OF_KIND.get(self.batch.kinds[index], "Session"), self.batch.requests[index]


class StreamMeter:
    """One client's session stream. The owner must call `close`."""

    def __init__(self, clients: Clients, call: Call) -> None:
        self._clients = clients
        self._call = call
        self._client = call.client
        self._caller = clients.caller_of(call)
        self._flights: dict[int, dict[int, Flight]] = {}
        """By session, and by the number of the last operation."""
        self._audited: dict[tuple[int, int], tuple[str, bytes]] = {}
        """The unanswered operations by session and number, if there is an audit log."""
        clients.meters[self] = None

    def try_begin(self, flight: Flight) -> bool:
        """Admit a batch if it need not wait. One that is already in flight is not counted again."""
        if flight.last in self._flights.get(flight.session, ()):
            return True
        clients, client = self._clients, self._client
        client.in_flight += flight.count
        usual = clients.lanes.reads if flight.batch is None else clients.lanes.commands
        lane = flight.lane = clients.lanes.choose(client, usual, flight.is_large, flight.began_at)
        if lane is not None and not lane.try_enter(flight.cost, flight.began_at):
            client.in_flight -= flight.count
            return False
        self._admitted(flight)
        return True

    async def begin(self, flight: Flight) -> None:
        """Wait until a batch is admitted."""
        if not self.try_begin(flight):
            assert flight.lane is not None, "only a lane declines"
            await flight.lane.enter(self._client, flight.cost, flight.size_bytes)
            flight.admitted_at = time.monotonic()
            self._client.in_flight += flight.count
            self._admitted(flight)

    def _admitted(self, flight: Flight) -> None:
        self._client.calls += flight.count
        self._flights.setdefault(flight.session, {})[flight.last] = flight
        if self._clients.audit is not None and flight.session:
            numbers = [it.id for it in flight.reads] if flight.batch is None else flight.batch.sequences
            for index, number in enumerate(numbers):
                self._audited[flight.session, number] = flight.operation(index)

    # Results.

    def written(self, written: Written) -> None:
        if self._audited:
            self.answered(written.results())
        elif flights := self._flights.get(written.session):
            for sequence in written.sequences:
                if sequence in flights:
                    self._finish(flights[sequence], 0, False)

    def answered(self, results: Sequence[Result]) -> None:
        for session, sequence, code, text, body, outcome in results:
            is_refused = False
            if code or self._audited:
                known = errors.NOT_DONE_OUTCOME if outcome <= Outcome.NOT_DONE else errors.UNKNOWN_OUTCOME
                is_ok = code == errors.OK and outcome == Outcome.DEFINITE
                is_refused = self._record(session, sequence, body if is_ok else Status(code, text, known))
            flights = self._flights.get(session)
            if flights is not None and sequence in flights:
                self._finish(flights[sequence], len(body), is_refused)

    def read(self, results: Sequence[ReadResult]) -> None:
        flights = self._flights.get(_READS, {})
        for number, code, text, body in results:
            is_refused = False
            if code or self._audited:
                is_refused = self._record(_READS, number, Status(code, text) if code else body)
            if number in flights:
                self._finish(flights[number], len(body), is_refused)

    def _record(self, session: int, number: int, answer: bytes | Status) -> bool:
        """Count and audit the result of one operation. Return True if it is a refusal."""
        operation, request = self._audited.pop((session, number), ("Session", b""))
        if isinstance(answer, Status) and errors.is_refusal(answer):
            self._clients.refused(self._client, self._caller, operation, request, answer)
            return True
        if self._clients.audit is not None and session != _READS and operation != "Session":
            self._clients.audit.add(self._caller, operation, request, answer)
        return False

    def _finish(self, flight: Flight, reply_bytes: int, is_refused: bool) -> None:
        """End a batch. Its last result stands for the others."""
        clients, samples, now = self._clients, self._clients.samples, time.monotonic()
        self._release(flight, now)
        if flight.lane is None:
            clients.lanes.bypassed(self._client, now)
        samples.countdown -= flight.count
        while samples.countdown <= 0:
            operation, request = flight.operation(flight.count - 1 + samples.countdown)
            samples.add(self._client.name, operation, request, reply_bytes, is_refused)
        if now - flight.began_at > clients.slow.threshold_s:
            operation, request = flight.operation(-1)
            sizes: dict[str, object] = {"request_bytes": len(request), "reply_bytes": reply_bytes}
            times = flight.began_at, flight.admitted_at, now
            clients.log_slow(self._call, operation, request, times, {**sizes, "batch": flight.count})

    def _release(self, flight: Flight, now: float) -> None:
        flights = self._flights[flight.session]
        del flights[flight.last]
        if not flights and flight.session != _READS:
            del self._flights[flight.session]
        self._client.in_flight -= flight.count
        if flight.lane is not None:
            flight.lane.leave(flight.cost, flight.admitted_at, now)

    def _all_flights(self) -> list[Flight]:
        return [flight for flights in self._flights.values() for flight in flights.values()]

    def expire(self, now: float) -> None:
        """Release the batches that may never be answered, because their session has moved to another
        stream."""
        for flight in self._all_flights():
            if now - flight.admitted_at > limits.OPERATION_TIMEOUT_S:
                self._release(flight, now)

    def drop_commands(self) -> None:
        """Release all commands, which will get no results on this stream."""
        for flight in self._all_flights():
            if flight.session != _READS:
                self._release(flight, time.monotonic())
        for session, number in list(self._audited):
            if session != _READS:
                self._record(session, number, _ABANDONED)

    def close(self) -> None:
        self.drop_commands()
        for flight in self._all_flights():
            self._release(flight, time.monotonic())
        del self._clients.meters[self]
