"""Batches the linearizable reads of unary calls into messages to nodes.

A message costs a node ten times as much as one more read in it. So reads that arrive together share a
message, a busy proxy waits briefly to fill one, and while enough messages are in flight, new reads accumulate
for the next.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import trio

from clientctl.session_stream.reads import WaitingRead
from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.batching import BatchWindow
from proxyd.routing.connection_state import ConnectionState, ConnectionStates
from proxyd.routing.deadlines import waiting_deadline
from proxyd.routing.reads import Reader, Reads
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.log import get_logger
from raftd.shared.session_stream.messages import ReadResult
from raftd.shared.transport.call import Call
from raftd.shared.transport.polling import Poller


class _Caller(Reader):
    """The caller of a read that is sent on its own."""

    __slots__ = ("_call",)

    def __init__(self, call: Call, connection: ConnectionState) -> None:
        super().__init__(connection, partial(_finish_call, call), call.fail)
        self._call = call

    def finish_large(self, read_id: int, reply: Serialized) -> None:
        """Pass the reply on in its chunks, without a copy."""
        self._call.finish(reply)


def _finish_call(call: Call, results: Sequence[ReadResult]) -> None:
    (result,) = results
    call.finish(result.body if result.code == errors.OK else Status(result.code, result.text))


class _Callers(Reader):
    """The callers of the reads in one message. A read's id is the index of its call."""

    __slots__ = ("_answered", "_calls", "_connections", "_is_answered", "_missing")

    def __init__(
        self, calls: list[Call], connections: list[ConnectionState], answered: Callable[[], None]
    ) -> None:
        super().__init__(ConnectionState(), self._finish, self._fail)
        self._calls = calls
        self._connections = connections
        self._answered = answered
        """Called when the first results arrive."""
        self._is_answered = False
        self._missing = len(calls)

    def saw(self, results: Iterable[ReadResult]) -> None:
        for result in results:
            self._connections[result.id].saw((result.body,))

    def finish_large(self, read_id: int, reply: Serialized) -> None:
        """Pass the reply on in its chunks, without a copy."""
        self._connections[read_id].reads -= 1
        self._calls[read_id].finish(reply)
        self._finished(1)

    def _finish(self, results: Sequence[ReadResult]) -> None:
        for index, code, text, body in results:
            self._connections[index].reads -= 1
            self._calls[index].finish(body if code == errors.OK else Status(code, text))
        self._finished(len(results))

    def _finished(self, calls: int) -> None:
        self._missing -= calls
        if not self._missing:
            # Break the reference cycle, which would keep all calls alive until a garbage collection.
            self.finish, self.fail = _already_finished, _log_failure
        self._note_answer()

    def _fail(self, error: Exception) -> None:
        """Fail the calls that have no result yet."""
        _end_all(self._calls, error)
        self._note_answer()

    def _note_answer(self) -> None:
        if not self._is_answered:
            self._is_answered = True
            self._answered()


def _end_all(calls: Sequence[Call], error: Exception) -> None:
    """Fail the unanswered calls of a message after an unexpected error."""
    status = calls[0].status_of(error)
    for call in calls:
        if call.has_no_task:
            call.end(status)


def _log_failure(error: Exception) -> None:
    get_logger().error("unexpected error", task="reads of unary calls", exc_info=error)


def _already_finished(results: Sequence[ReadResult]) -> None:
    raise AssertionError("a read has two results")


class UnaryReads:
    """Collects reads and sends them in batches. The result of a cancelled call is dropped."""

    def __init__(self, table: LeaderTable, reads: Reads, connections: ConnectionStates) -> None:
        self._table = table
        self._reads = reads
        self._connections = connections
        self._poller = Poller.get()
        self._batch: list[tuple[Call, bytes, bool]] = []
        self._unanswered = 0
        """Messages in flight that have no result yet."""
        self._unanswered_reads = 0
        self._batch_window = BatchWindow(self._window_closed)
        self._is_window_open = False

    def start(self, request: bytes, call: Call, *, txn: bool, serializable: bool) -> bool:
        """Start a read without a task. Return False if no leader is known."""
        if self._table.leader is None:
            return False
        if serializable:  # it must go to its connection's node
            self._send_serializable(request, call, txn)
            return True
        self._batch.append((call, request, txn))
        if len(self._batch) == 1:
            self._is_window_open = self._batch_window.expected >= config.READ_BATCH_MIN
            if not self._is_window_open:
                self._poller.call_soon(self._send_if_few)
        if self._is_window_open:
            self._batch_window.arrived(len(self._batch))
        return True

    async def run(self) -> None:
        """Run the batch window's timer until cancelled."""
        await self._batch_window.run()

    def _window_closed(self) -> None:
        self._is_window_open = False
        self._send_if_few()

    def _send_serializable(self, request: bytes, call: Call, txn: bool) -> None:
        reader = _Caller(call, self._connections.of(call.peer))
        call.withdraw = partial(self._reads.withdraw, reader)
        deadline = waiting_deadline(self._table, call.deadline)
        read = WaitingRead(0, request, txn, 0, deadline, reader.connection.number)
        self._reads.start(reader, [read], serializable=True)

    def _send_if_few(self) -> None:
        """Send the batch. If many messages are in flight, leave that to the next answer or a timer."""
        if self._unanswered < config.READ_MESSAGES_UNANSWERED:
            self._send()
        else:
            self._poller.call_later(self._send)

    def _answered(self, reads: int, sent_at: float) -> None:
        self._unanswered -= 1
        self._unanswered_reads -= reads
        self._batch_window.answered(sent_at)
        if not self._is_window_open:
            self._send()

    def _send(self) -> None:
        if not self._batch:
            return
        batch, self._batch = self._batch, []
        try:
            self._send_together(batch)
        except Exception as error:
            _end_all([call for call, _, _ in batch], error)

    def _send_together(self, batch: Sequence[tuple[Call, bytes, bool]]) -> None:
        calls = [call for call, _, _ in batch]
        connections = [self._connections.of(call.peer) for call in calls]
        for connection in connections:
            connection.reads += 1
        now, reads = trio.current_time(), []
        for index, (call, request, txn) in enumerate(batch):
            connection, deadline = connections[index], waiting_deadline(self._table, call.deadline, now)
            # Connections with few reads count as one client, so that a node reads their keys together.
            client = connection.number if connection.reads > config.READS_OF_A_BUSY_CLIENT else 0
            reads.append(WaitingRead(index, request, txn, 0, deadline, client))
        callers = _Callers(calls, connections, partial(self._answered, len(calls), now))
        self._unanswered += 1
        self._unanswered_reads += len(calls)
        self._batch_window.expected = min(self._unanswered_reads, config.READ_BATCH_MAX)
        self._reads.start(callers, reads, serializable=False)
