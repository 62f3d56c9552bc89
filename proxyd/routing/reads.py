"""Routes reads over the nodes' session streams, and fails over when a node does not answer.

Linearizable reads are spread over the nearest healthy followers, to leave the leader's time for writes;
ReadIndex makes them safe on any node (thesis §6.4). The serializable reads of a client connection stick to
one node, and carry the highest revision that the connection has seen, so that they never go back in time. If
a node fails or answers UNAVAILABLE, the read is retried elsewhere until its deadline. An overdue read is
*hedged*: it is sent to another node as well (`raftd.shared.session.hedging`).

There is no task per read: `Reads.start` takes callbacks, and `Reads.run` retries the reads that wait for a
node.
"""

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.node_selection import NodeSelector
from proxyd.cluster.node_view import NodeView
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.deadlines import timeout_error
from proxyd.routing.failover import next_node, pause
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.read_counters import ReadCounters
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import beginning
from raftd.shared.limits import INTERVAL_S, REQUEST_BYTES_MAX
from raftd.shared.reasons import Reason
from raftd.shared.session.hedging import REFUSALS, may_be_costly
from raftd.shared.session.messages import ReadResult, failure_fields
from raftd.shared.session.reads import FinishReads, WaitingRead
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import supervise
from raftd.shared.tasks.future import Future
from raftd.shared.tasks.waiters import Waiters

SERIALIZABLE_TAG: Final = b"\x38"
"""The tag of `RangeRequest.serializable`. A request without this byte is linearizable, and need not be
parsed."""
WAITING_READS_MAX: Final = OPERATIONS // 4
"""The reads that may wait for a node; further ones are refused."""
AVOIDED_S: Final = INTERVAL_S
"""A node is avoided for this long after another node has answered a hedged read before it."""


@dataclass(slots=True, eq=False)
class Reader:
    """The callbacks and state of one caller of reads.

    `finish` receives each result once, in one or more lists, until the reader `has_left`; it must not block.
    `fail` receives an unexpected error, and ends this caller's calls only.

    Backpressure: results that arrive while `has_capacity` is False are dropped, so that a client that does
    not read cannot fill the memory. Their reads are `held`, and `Reads.resume` sends them again.
    `expected_bytes` is the size of the dropped results whose reads are in flight again.
    """

    connection: ConnectionState
    finish: FinishReads
    fail: Callable[[Exception], None]
    has_capacity: Callable[[], bool] = lambda: True
    held: deque[_Batch] = field(default_factory=deque)
    expected_bytes: int = 0
    has_left: bool = False

    def fetch_separately(self, read: WaitingRead) -> bool:
        """Take over a read that is too large for the stream. Return False to leave it to `Reads`."""
        return False

    def on_replies(self, results: Iterable[ReadResult]) -> None:
        """Record the revisions of results that go to the client."""
        self.connection.on_replies([result.body for result in results])

    def stick_to(self, member_id: int, reads: Iterable[WaitingRead]) -> None:
        """Record where serializable reads are being sent, and keep them from going back in time."""
        for read in reads:
            connection = self.connection_of(read)
            connection.node = member_id
            read.min_revision = max(read.min_revision, connection.revision)

    def connection_of(self, read: WaitingRead) -> ConnectionState:
        """Return the client connection on which a read has arrived."""
        return self.connection


@dataclass(slots=True, eq=False)
class _Batch:
    """Reads of one reader that go to a node together. Either all are serializable or none is."""

    reader: Reader
    reads: Sequence[WaitingRead]
    serializable: bool
    failed_at: frozenset[int] = frozenset()
    """The ids of the members that have failed these reads since they last waited."""
    is_stranded: bool = False
    """True if a node lacks a revision that the client has seen, and has no quorum to get it. The reads then
    fail instead of waiting, once the other nodes that answer have been tried."""
    answer_bytes: int = 0
    """The average size of the results that were dropped for these reads; 0 if none was."""


@dataclass(slots=True, eq=False)
class _Flight:
    """A batch that has been sent. The first result of each read counts."""

    batch: _Batch
    unanswered: set[int]
    """The ids of its reads that have no result yet."""
    sent_at: dict[NodeView, float]
    """When the batch was sent to each node, in the order of sending."""


class Reads:
    """Invariant: until it has a result, a read is in `_waiting`, held by its reader, or unanswered in exactly
    one of `_flights`."""

    def __init__(
        self,
        table: LeaderTable,
        links: Mapping[str, NodeLink],
        large_ranges: LargeRanges,
        counters: ReadCounters,
    ) -> None:
        self._table = table
        self._links = links
        self._waiting: dict[Reader, list[_Batch]] = {}
        self._waiting_reads = 0
        self._has_waiting = trio.Event()
        self._flights: dict[_Flight, None] = {}
        self._speculative_hedge: _Flight | None = None
        """The one flight that is hedged although its node is not known to be slow."""
        self._hedging_task_waiter = Waiters()
        self._selector = NodeSelector(table, links)
        self._large_ranges = large_ranges
        self._counters = counters
        self._tasks: trio.Nursery | None = None

    def __len__(self) -> int:
        """Return the number of reads that wait for a node."""
        return self._waiting_reads

    def start(self, reader: Reader, reads: Sequence[WaitingRead], *, serializable: bool) -> None:
        """Send reads to nodes, or queue them until a node is available. Reads are refused if too many are
        pending, or if a request is too large to share a stream. Deadlines must be finite."""
        oversized_reads = [read for read in reads if len(read.request) > REQUEST_BYTES_MAX]
        if oversized_reads:
            _fail_reads(reader, oversized_reads, errors.REQUEST_TOO_LARGE)
            reads = [read for read in reads if len(read.request) <= REQUEST_BYTES_MAX]
        for first in range(0, len(reads), config.MAX_READS_TOGETHER):
            self._route(_Batch(reader, reads[first : first + config.MAX_READS_TOGETHER], serializable))

    async def execute(self, request: bytes, deadline: float, *, txn: bool = False) -> ReadResult:
        """Return the result of the proxy's own linearizable read. Raises only unexpected errors."""
        answer: Future[ReadResult | Exception] = Future()
        reader = Reader(ConnectionState(), lambda results: answer.set(results[0]), answer.set)
        read = WaitingRead(0, request, txn, 0, deadline, reader.connection.number)
        self.start(reader, [read], serializable=False)
        try:
            result = await answer.wait()
        finally:
            self.withdraw(reader)
        if isinstance(result, Exception):
            raise result
        assert result is not None, "a wait without a deadline ends with an answer"
        return result

    def resume(self, reader: Reader, capacity_bytes: int) -> None:
        """Resend held reads, because the reader has this much capacity again."""
        while reader.held and reader.expected_bytes < capacity_bytes:
            self._route(reader.held.popleft())

    def withdraw(self, reader: Reader) -> None:
        """Forget a reader that has left or has all its results."""
        reader.has_left = True
        reader.held.clear()
        self._waiting_reads -= sum(len(batch.reads) for batch in self._waiting.pop(reader, ()))

    async def run(self) -> None:
        """Retry the waiting reads after each pause or change of the leader table, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            self._tasks.start_soon(supervise, self._hedge_overdue)
            await supervise(self._retry_waiting)

    async def _retry_waiting(self) -> None:
        while True:
            while self._waiting:
                batches = itertools.chain.from_iterable(self._waiting.values())
                nearest_deadline = min(read.deadline for batch in batches for read in batch.reads)
                await pause(self._table, nearest_deadline)
                self._retry_once()
            await self._has_waiting.wait()
            self._has_waiting = trio.Event()

    def _retry_once(self) -> None:
        waiting, self._waiting = self._waiting, {}
        self._waiting_reads = 0
        for batch in itertools.chain.from_iterable(waiting.values()):
            self._route(replace(batch, failed_at=frozenset()))

    def _route(self, batch: _Batch) -> None:
        """Send a batch to a node, or queue it. An unexpected error fails only its reader."""
        if batch.reader.has_left:
            return
        try:
            self._send_or_enqueue(batch)
        except Exception as error:
            batch.reader.fail(error)

    def _send_or_enqueue(self, batch: _Batch) -> None:
        now = current_time()
        late_reads = [read for read in batch.reads if read.deadline <= now]
        if late_reads:
            _fail_reads(batch.reader, late_reads, timeout_error(self._table))
            batch = replace(batch, reads=[read for read in batch.reads if read.deadline > now])
        if not batch.reads:
            return
        view = self._choose_node(batch)
        if batch.is_stranded and (view is None or not self._table.is_usable(view, now)):
            _fail_reads(batch.reader, batch.reads, errors.REVISION_UNREACHABLE)
        elif view is None:
            self._enqueue(batch)
        elif not self._send(batch, view):
            _fail_reads(batch.reader, batch.reads, errors.TOO_MANY_REQUESTS)

    def _enqueue(self, batch: _Batch) -> None:
        if self._waiting_reads + len(batch.reads) > WAITING_READS_MAX:
            _fail_reads(batch.reader, batch.reads, errors.TOO_MANY_REQUESTS)
            return
        self._waiting.setdefault(batch.reader, []).append(batch)
        self._waiting_reads += len(batch.reads)
        self._has_waiting.set()

    def _send(self, batch: _Batch, view: NodeView) -> bool:
        flight = _Flight(batch, unanswered={read.id for read in batch.reads}, sent_at={})
        if not self._offer(flight, batch.reads, view):
            return False
        batch.reader.expected_bytes += batch.answer_bytes * len(batch.reads)
        self._flights[flight] = None
        self._hedging_task_waiter.unpark()
        return True

    def _offer(self, flight: _Flight, reads: Sequence[WaitingRead], view: NodeView) -> bool:
        if flight.batch.serializable:
            flight.batch.reader.stick_to(view.member_id, reads)
        if not self._links[view.address].offer_reads(reads, partial(self._on_answered, flight, view)):
            return False
        view.reads_in_flight[flight] = flight.sent_at[view] = current_time()
        return True

    async def _hedge_overdue(self) -> None:
        while True:
            if not self._flights:
                await self._hedging_task_waiter.park()
            await trio.sleep(self._table.hedging.overdue_after_s / 2)
            await trio.lowlevel.checkpoint()  # this process may have been descheduled: first read the answers
            now = current_time()
            for flight in list(self._flights):
                if now - max(flight.sent_at.values()) >= self._table.hedging.overdue_after_s:
                    self._hedge(flight, now)

    def _hedge(self, flight: _Flight, now: float) -> None:
        """Send a flight's unanswered reads to one more node. Only one flight at a time may be hedged on
        suspicion. There is no limit for flights whose nodes are all known to be slow."""
        reads = [read for read in flight.batch.reads if read.id in flight.unanswered]
        usable_nodes_asked = sum([self._table.is_usable(asked, now) for asked in flight.sent_at])
        if usable_nodes_asked > 1:
            reads = [read for read in reads if not may_be_costly(read)]
        tried_ids = flight.batch.failed_at | {view.member_id for view in flight.sent_at}
        view = next_node(self._selector.in_turn(), tried_ids)
        if not reads or view is None or flight.batch.reader.has_left or self._is_slow(view, now):
            return
        if not all(self._is_slow(asked, now) for asked in flight.sent_at):
            if self._speculative_hedge not in (None, flight):
                return
            self._speculative_hedge = flight
        self._offer(flight, reads, view)

    def _is_slow(self, view: NodeView, now: float) -> bool:
        return view.avoided_until > now or not self._table.is_usable(view, now)

    def _on_answered(self, flight: _Flight, view: NodeView, results: Sequence[ReadResult]) -> None:
        batch = flight.batch
        view.reads_in_flight.pop(flight, None)
        if len(flight.sent_at) > 1:
            results = self._first_results(flight, view, results)
            if not results:
                return
        flight.unanswered.difference_update([result.id for result in results])
        if not flight.unanswered and flight in self._flights:
            del self._flights[flight]
            if self._speculative_hedge is flight:
                self._speculative_hedge = None
            self._table.hedging.on_answered(current_time() - flight.sent_at[view])
        batch.reader.expected_bytes -= batch.answer_bytes * len(results)
        if batch.reader.has_left:
            return
        try:
            self._deliver(batch, view.member_id, results)
        except Exception as error:
            batch.reader.fail(error)

    def _first_results(
        self, flight: _Flight, view: NodeView, results: Sequence[ReadResult]
    ) -> list[ReadResult]:
        """Return the results of a hedged flight that count, and avoid the nodes that got the flight earlier
        but have not answered yet. A hedge's failures do not count, because the first node will still answer
        or fail."""
        nodes_asked_earlier = list(itertools.takewhile(lambda asked: asked is not view, flight.sent_at))
        counting_results = [
            result
            for result in results
            if result.id in flight.unanswered and (not nodes_asked_earlier or _is_answer(result))
        ]
        if counting_results:
            for overtaken in nodes_asked_earlier:
                overtaken.avoided_until = current_time() + AVOIDED_S
        return counting_results

    def _deliver(self, batch: _Batch, member_id: int, results: Sequence[ReadResult]) -> None:
        """Pass a node's results on to their reader, except those that are retried.

        If the reader has no capacity, the results are dropped and their reads held. Reading again later is
        safe and costs the proxy no memory, whereas pausing the node's stream would stall all the clients that
        share it. The revisions are recorded before the client can see them, so that its next serializable
        read cannot return older data.
        """
        reader = batch.reader
        if any(result.code != errors.OK for result in results):
            results = self._final_results(batch, member_id, results)
        bodies = [result.body for result in results if result.code == errors.OK]
        if bodies and not reader.has_capacity():
            self._hold(batch, results)
            return
        self._counters.on_answered(member_id, len(bodies))
        reader.on_replies(results)
        if results:
            reader.finish(results)

    def _final_results(
        self, batch: _Batch, member_id: int, results: Sequence[ReadResult]
    ) -> list[ReadResult]:
        """Retry the reads that another node, or a separate call, may answer. Return the other results."""
        large_ids: set[int] = set()
        if self._tasks is not None:
            large_ids = {result.id for result in results if result.code and _is_too_large(result)}
            for read in batch.reads:
                if read.id in large_ids and not batch.reader.fetch_separately(read):
                    self._tasks.start_soon(self._fetch_large, batch.reader, read, batch.serializable)
        refused_ids = {result.id for result in results if result.code == errors.UNAVAILABLE}
        now = current_time()
        retried_reads = [read for read in batch.reads if read.id in refused_ids and read.deadline > now]
        self._counters.retried += len(retried_reads)
        retry = replace(batch, reads=retried_reads, failed_at=batch.failed_at | {member_id})
        if self._table.leader is None and any(
            errors.REVISION_UNREACHABLE.matches(refusal) for refusal in results
        ):
            retry.is_stranded = True
        self._route(retry)
        unfinished_ids = large_ids | {read.id for read in retried_reads}
        return [result for result in results if result.id not in unfinished_ids]

    async def _fetch_large(self, reader: Reader, read: WaitingRead, serializable: bool) -> None:
        """Fetch a reply that is too large for the stream."""
        try:
            connection = reader.connection_of(read)
            reply = await self._large_ranges.fetch(read.request, connection, read.txn, serializable)
            reader.on_replies([ReadResult(read.id, body=beginning(reply))])
            if not reader.has_left:
                reader.finish([ReadResult(read.id, body=bytes(reply))])
        except Status as status:
            if not reader.has_left:
                reader.finish([ReadResult(read.id, *failure_fields(status))])
        except Exception as error:
            reader.fail(error)

    def _hold(self, batch: _Batch, results: Sequence[ReadResult]) -> None:
        answered_ids = {result.id for result in results}
        reads = [read for read in batch.reads if read.id in answered_ids]
        answer_bytes = sum(len(result.body) for result in results) // len(results) + 1
        batch.reader.held.append(
            replace(batch, reads=reads, failed_at=frozenset(), answer_bytes=answer_bytes)
        )

    def _choose_node(self, batch: _Batch) -> NodeView | None:
        """Return the node for these reads, or None if they have to wait."""
        if self._table.leader is None and not batch.serializable:
            return None
        nodes = self._selector.in_turn(batch.reader.connection.node if batch.serializable else 0)
        return next_node(nodes, batch.failed_at)


def _is_too_large(result: ReadResult) -> bool:
    """True if a read needs a call of its own."""
    return result.reason in (Reason.FETCH_SEPARATELY, Reason.REPLY_TOO_LARGE)


def _is_answer(result: ReadResult) -> bool:
    return result.code == errors.OK or result.code in REFUSALS or _is_too_large(result)


def _fail_reads(reader: Reader, reads: Iterable[WaitingRead], error: errors.Error) -> None:
    fields = failure_fields(error.status())
    reader.finish([ReadResult(read.id, *fields) for read in reads])
