"""A proxy's side of `raftd.serving.frontend.unary_reads`: each batch becomes one message to a node."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import trio

from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.connection_state import ConnectionState, ConnectionStates
from proxyd.routing.deadlines import waiting_deadline
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.reads import Reader, Reads
from raftd.serving.admission.lanes import BUSY_CALLS
from raftd.serving.frontend.unary_reads import BatchedRead, ReadBatches, end_all
from raftd.shared import errors
from raftd.shared.session.messages import ReadResult
from raftd.shared.session.reads import WaitingRead
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import report
from raftd.shared.transport.call import Call


class _Callers(Reader):
    """The callers of the reads in one message. A read's id is the index of its call.

    Invariant: a read counts in its connection's `reads`, and in `_unreleased_count`, until it is released.
    That happens once: when it has its result, continues as a separate call, or is withdrawn.
    """

    __slots__ = (
        "_calls",
        "_connections",
        "_departed_callers",
        "_fetch",
        "_is_answered",
        "_on_answered",
        "_unreleased_count",
    )

    def __init__(
        self,
        calls: list[Call],
        connections: list[ConnectionState],
        on_answered: Callable[[], None],
        fetch: Callable[[WaitingRead, Call, ConnectionState], None],
    ) -> None:
        super().__init__(ConnectionState(node=connections[0].node), self._finish, self._fail)
        self._calls = calls
        self._connections = connections
        self._on_answered = on_answered
        """Called once: at the first result or failure, or when all callers have left."""
        self._fetch = fetch
        self._is_answered = False
        self._unreleased_count = len(calls)
        self._departed_callers = 0

    def connection_of(self, read: WaitingRead) -> ConnectionState:
        return self._connections[read.id]

    def on_replies(self, results: Iterable[ReadResult]) -> None:
        for result in results:
            self._connections[result.id].on_replies((result.body,))

    def fetch_separately(self, read: WaitingRead) -> bool:
        """Take a read whose reply is too large out of the batch, and make it as a call of its own. Return
        True, because that is always possible for a unary call."""
        self._release(read.id)
        self._fetch(read, self._calls[read.id], self._connections[read.id])
        self._on_progress()
        return True

    def on_caller_left(self) -> bool:
        """Record that a caller has left. Return True if all have, before any result."""
        self._departed_callers += 1
        if self._departed_callers < len(self._calls) or self._is_answered:
            return False
        for index in range(len(self._calls)):
            self._release(index)
        self._on_progress()
        return True

    def _finish(self, results: Sequence[ReadResult]) -> None:
        for result in results:
            index, code, _, body = result
            self._release(index)
            self._calls[index].finish(body if code == errors.OK else result.status())
        self._on_progress()

    def _release(self, index: int) -> None:
        self._connections[index].reads -= 1
        self._unreleased_count -= 1

    def _fail(self, error: Exception) -> None:
        """Fail the calls that have no result yet."""
        end_all(self._calls, error)
        self._on_progress()

    def _on_progress(self) -> None:
        if not self._unreleased_count:
            # Break the reference cycle, which would keep all calls alive until a garbage collection.
            self.finish, self.fail = _reject_second_result, _log_failure
        if not self._is_answered:
            self._is_answered = True
            self._on_answered()


def _log_failure(error: Exception) -> None:
    report("handler", error, task="reads of unary calls")


def _reject_second_result(results: Sequence[ReadResult]) -> None:
    raise AssertionError("a read has two results")


class UnaryReads(ReadBatches):
    """Unary reads of one user that can go to the same node: either the linearizable ones, or the serializable
    ones of the connections that stick to one node."""

    def __init__(
        self,
        table: LeaderTable,
        reads: Reads,
        connections: ConnectionStates,
        large_ranges: LargeRanges,
        *,
        serializable: bool,
    ) -> None:
        super().__init__()
        self._table = table
        self._reads = reads
        self._connections = connections
        self._large_ranges = large_ranges
        self._serializable = serializable

    def send_alone(self, request: bytes, call: Call, txn: bool) -> None:
        self._execute([(call, request, txn)], current_time(), lambda: None)

    def _network_s(self) -> float:
        return self._table.read_network_s

    def _execute(self, batch: Sequence[BatchedRead], now: float, on_answered: Callable[[], None]) -> None:
        calls = [call for call, _, _ in batch]
        connections = [self._connections.of(call.peer) for call in calls]
        for connection in connections:
            connection.reads += 1
        reads = []
        for index, (call, request, txn) in enumerate(batch):
            connection = connections[index]
            deadline = waiting_deadline(self._table, call.deadline, now)
            # Connections with few reads count as one client, so that a node reads their keys together.
            client = connection.number if connection.reads > BUSY_CALLS else 0
            min_revision = 0  # etcd's API has no such field
            reads.append(WaitingRead(index, request, txn, min_revision, deadline, client))
        callers = _Callers(calls, connections, on_answered, self._fetch_large)
        withdraw = partial(self._withdraw, callers)
        for call in calls:
            call.withdraw = withdraw
        self._reads.start(callers, reads, serializable=self._serializable)

    def _fetch_large(self, read: WaitingRead, call: Call, connection: ConnectionState) -> None:
        """Continue a call on a task of its own, which ends with it and passes the reply on without a copy."""
        fetch = self._large_ranges.fetch
        call.spawn(partial(fetch, read.request, connection, read.txn, self._serializable, call.deadline))

    def _withdraw(self, callers: _Callers) -> None:
        """Drop the reads that wait for a node, once all callers of their batch have left."""
        if callers.on_caller_left():
            self._reads.withdraw(callers)


class SerializableReads:
    """Batches one user's serializable unary reads for each node separately, so that a slow node delays only
    the connections that stick to it."""

    def __init__(
        self, table: LeaderTable, reads: Reads, connections: ConnectionStates, large_ranges: LargeRanges
    ) -> None:
        self._table = table
        self._connections = connections
        self._new_batches = partial(UnaryReads, table, reads, connections, large_ranges, serializable=True)
        self._unassigned: UnaryReads = self._new_batches()
        self._by_member: dict[int, UnaryReads] = {}

    def add(self, request: bytes, call: Call, txn: bool) -> None:
        """Execute a read, and finish its call."""
        batches = self._by_member.get(self._connections.of(call.peer).node)
        if batches is None:  # no node is assigned yet; unbatched reads spread such connections over the nodes
            self._unassigned.send_alone(request, call, txn)
        else:
            batches.add(request, call, txn)

    async def run(self) -> None:
        """Keep one batcher running for each member, until cancelled."""
        while True:
            members = self._members()
            self._by_member = {member: self._new_batches() for member in members}
            try:
                async with trio.open_nursery() as nursery:
                    for batches in self._by_member.values():
                        nursery.start_soon(batches.run)
                    while self._members() == members:
                        await self._table.wait_change()
                    nursery.cancel_scope.cancel()
            finally:
                retired, self._by_member = self._by_member, {}
                for batches in retired.values():
                    batches.flush()

    def _members(self) -> set[int]:
        return {view.member_id for view in self._table.live_nodes()}
