"""Chooses a node for each read, and another one when it fails.

Linearizable reads are spread over the healthy followers, so that the leader's time is left for writes; any
node makes them safe by ReadIndex (thesis §6.4). Serializable reads of one client connection stay on one node,
and every serializable read carries the highest revision that its connection has seen, so that none goes back
in time (hazard 40). If a node fails, falls silent or answers UNAVAILABLE, another one is asked, until the
deadline.

There is no task per read: `Reads.start` takes a callback, and `Reads.run` looks after the reads that wait.
"""

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from clientctl.session_stream.reads import FinishReads, WaitingRead
from proxyd import config
from proxyd.cluster.leader_table import LeaderTable, NodeView
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.node_selection import NodeSelector
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.deadlines import timeout_error
from proxyd.routing.failover import next_node, pause
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.read_counters import ReadCounters
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized, beginning
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.session_stream.messages import ReadResult
from raftd.shared.tasks.future import Future

SERIALIZABLE_TAG: Final = b"\x38"
"""The tag of `RangeRequest.serializable`: without it in the bytes, a request need not be parsed."""


@dataclass(slots=True, eq=False)
class Reader:
    """The caller of reads. `finish` gets the results, in one list or several, each once, until the reader has
    `left`; it must not wait. `fail` gets what nobody expected, and ends this caller's calls: others' reads go
    on.

    `has_room` is asked when results arrive. Without room they are dropped, so that a client that takes no
    answers does not fill the memory. The reads are `held` then, and `Reads.go_on` sends them again.
    `expected_bytes` are those of answers that were dropped once and are expected again.
    """

    connection: ConnectionState
    finish: FinishReads
    fail: Callable[[Exception], None]
    has_room: Callable[[], bool] = lambda: True
    held: deque["_Batch"] = field(default_factory=deque)
    expected_bytes: int = 0
    left: bool = False

    def finish_large(self, read_id: int, reply: Serialized) -> None:
        """Take a reply that has come by a call of its own."""
        self.finish([ReadResult(read_id, body=bytes(reply))])

    def saw(self, results: Iterable[ReadResult]) -> None:
        """Note what goes to the client."""
        self.connection.saw([result.body for result in results])


@dataclass(slots=True, eq=False)
class _Batch:
    """Reads of one reader that go to a node together; all of them are serializable, or none is."""

    reader: Reader
    reads: Sequence[WaitingRead]
    serializable: bool
    refused_by: frozenset[int] = frozenset()
    answer_bytes: int = 0
    """The length of an answer to one of them, if they were dropped once."""


class Reads:
    """Invariant: a read that was started is in `_waiting`, held by its reader or on exactly one link until it
    has its result."""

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
        self._arrived = trio.Event()
        self._choice = NodeSelector(table, links)
        self._large_ranges = large_ranges
        self._counters = counters
        self._tasks: trio.Nursery | None = None

    def __len__(self) -> int:
        """Return the number of reads that wait for a node."""
        return self._waiting_reads

    def start(self, reader: Reader, reads: Sequence[WaitingRead], *, serializable: bool) -> None:
        """Send reads to nodes, or keep them until there is one. Too many reads are refused (hazard 95), and
        those that are too large to share a stream with others. All are serializable or none is; deadlines are
        finite."""
        large = [read for read in reads if len(read.request) > REQUEST_BYTES_MAX]
        if large:
            _end(reader, large, errors.REQUEST_TOO_LARGE)
            reads = [read for read in reads if len(read.request) <= REQUEST_BYTES_MAX]
        for first in range(0, len(reads), config.MAX_READS_TOGETHER):
            self._start(_Batch(reader, reads[first : first + config.MAX_READS_TOGETHER], serializable))

    async def execute(
        self,
        request: bytes,
        deadline: float,
        connection: ConnectionState,
        *,
        txn: bool = False,
        serializable: bool = False,
    ) -> ReadResult:
        """Return one result, for a caller that waits for it. Raises only what nobody expected."""
        answer = Future[ReadResult | Exception]()
        reader = Reader(connection, lambda results: answer.set(results[0]), answer.set)
        read = WaitingRead(0, request, txn, 0, deadline, connection.number)
        self.start(reader, [read], serializable=serializable)
        try:
            result = await answer.wait()
        finally:
            self.withdraw(reader)
        if isinstance(result, Exception):
            raise result
        assert result is not None, "a wait without a deadline ends with an answer"
        return result

    def go_on(self, reader: Reader, room_bytes: int) -> None:
        """Send held reads again, because the reader has room for so many bytes."""
        while reader.held and reader.expected_bytes < room_bytes:
            self._start(reader.held.popleft())

    def withdraw(self, reader: Reader) -> None:
        """Forget a reader that has left, or has all results."""
        reader.left = True
        reader.held.clear()
        self._waiting_reads -= sum(len(batch.reads) for batch in self._waiting.pop(reader, ()))

    async def run(self) -> None:
        """Send waiting reads again when the table changes or some time has passed, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            while True:
                await self._arrived.wait()
                self._arrived = trio.Event()
                while self._waiting:
                    batches = itertools.chain.from_iterable(self._waiting.values())
                    nearest = min(read.deadline for batch in batches for read in batch.reads)
                    await pause(self._table, nearest)
                    self._retry()

    def _retry(self) -> None:
        waiting, self._waiting, self._waiting_reads = self._waiting, {}, 0
        for batch in itertools.chain.from_iterable(waiting.values()):
            self._start(replace(batch, refused_by=frozenset()))

    def _start(self, batch: _Batch) -> None:
        if batch.reader.left:
            return
        try:
            self._begin(batch)
        except Exception as error:
            batch.reader.fail(error)

    def _begin(self, batch: _Batch) -> None:
        now = trio.current_time()
        late = [read for read in batch.reads if read.deadline <= now]
        if late:
            _end(batch.reader, late, timeout_error(self._table))
            batch = replace(batch, reads=[read for read in batch.reads if read.deadline > now])
        if not batch.reads:
            return
        if (view := self._choose(batch)) is None:
            self._keep(batch)
        elif not self._send(batch, view):
            _end(batch.reader, batch.reads, errors.TOO_MANY_REQUESTS)

    def _keep(self, batch: _Batch) -> None:
        if self._waiting_reads + len(batch.reads) > config.MAX_WAITING_READS:
            _end(batch.reader, batch.reads, errors.TOO_MANY_REQUESTS)
            return
        self._waiting.setdefault(batch.reader, []).append(batch)
        self._waiting_reads += len(batch.reads)
        self._arrived.set()

    def _send(self, batch: _Batch, view: NodeView) -> bool:
        reads = batch.reads
        if batch.serializable:
            connection = batch.reader.connection
            connection.node = view.member_id
            for read in reads:
                read.min_revision = max(read.min_revision, connection.revision)
        answered = partial(self._answered, batch, view.member_id)
        is_sent = self._links[view.address].offer_reads(reads, answered)
        if is_sent:
            batch.reader.expected_bytes += batch.answer_bytes * len(reads)
        return is_sent

    def _answered(self, batch: _Batch, member_id: int, results: Sequence[ReadResult]) -> None:
        batch.reader.expected_bytes -= batch.answer_bytes * len(results)
        if batch.reader.left:
            return
        try:
            self._take(batch, member_id, results)
        except Exception as error:
            batch.reader.fail(error)

    def _take(self, batch: _Batch, member_id: int, results: Sequence[ReadResult]) -> None:
        reader = batch.reader
        if any(result.code != errors.OK for result in results):
            results = self._final_results(batch, member_id, results)
        bodies = [result.body for result in results if result.code == errors.OK]
        if bodies and not reader.has_room():
            self._hold(batch, results)
            return
        self._counters.answered(member_id, len(bodies))
        reader.saw(results)
        if results:
            reader.finish(results)

    def _final_results(
        self, batch: _Batch, member_id: int, results: Sequence[ReadResult]
    ) -> list[ReadResult]:
        """Ask again for what another node, or a call of its own, may answer. Return the other results."""
        large: set[int] = set()
        if self._tasks is not None:
            large = {it.id for it in results if (it.code, it.text) == errors.REPLY_TOO_LARGE}
            for read in batch.reads:
                if read.id in large:
                    self._tasks.start_soon(self._read_alone, batch.reader, read, batch.serializable)
        refused = {it.id for it in results if it.code == errors.UNAVAILABLE}
        now = trio.current_time()
        moved = [read for read in batch.reads if read.id in refused and read.deadline > now]
        self._counters.retried += len(moved)
        self._start(replace(batch, reads=moved, refused_by=batch.refused_by | {member_id}))
        asked_again = large | {read.id for read in moved}
        return [result for result in results if result.id not in asked_again]

    async def _read_alone(self, reader: Reader, read: WaitingRead, serializable: bool) -> None:
        """Make a read whose reply is too large for the stream."""
        try:
            reply = await self._large_ranges.fetch(read.request, reader.connection, read.txn, serializable)
            reader.saw([ReadResult(read.id, body=beginning(reply))])
            if not reader.left:
                reader.finish_large(read.id, reply)
        except Status as status:
            if not reader.left:
                reader.finish([ReadResult(read.id, status.code, status.text)])
        except Exception as error:
            reader.fail(error)

    def _hold(self, batch: _Batch, results: Sequence[ReadResult]) -> None:
        answered = {result.id for result in results}
        reads = [read for read in batch.reads if read.id in answered]
        answer_bytes = sum(len(result.body) for result in results) // len(results) + 1
        batch.reader.held.append(
            replace(batch, reads=reads, refused_by=frozenset(), answer_bytes=answer_bytes)
        )

    def _choose(self, batch: _Batch) -> NodeView | None:
        """Return the node for these reads, or None if they have to wait."""
        if self._table.leader is None and not batch.serializable:
            return None
        nodes = self._choice.in_turn(batch.reader.connection.node if batch.serializable else 0)
        return next_node(nodes, batch.refused_by)


def _end(reader: Reader, reads: Iterable[WaitingRead], error: errors.Error) -> None:
    reader.finish([ReadResult(read.id, *error) for read in reads])
