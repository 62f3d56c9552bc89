"""Sends the reads of unary calls to nodes, many linearizable ones in one message.

A message costs a node ten times as much as one more read in it. So reads that arrive together share a
message, those of very many clients wait for each other, and while enough messages are unanswered, reads
gather for the next one.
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
    """The caller of a read that travels alone."""

    __slots__ = ("_call",)

    def __init__(self, call: Call, connection: ConnectionState) -> None:
        super().__init__(connection, partial(_finish_call, call), call.fail)
        self._call = call

    def finish_large(self, read_id: int, reply: Serialized) -> None:
        """The reply stays in its parts."""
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
        """Called when the first results come."""
        self._is_answered = False
        self._missing = len(calls)

    def saw(self, results: Iterable[ReadResult]) -> None:
        for result in results:
            self._connections[result.id].saw((result.body,))

    def finish_large(self, read_id: int, reply: Serialized) -> None:
        """The reply stays in its parts."""
        self._connections[read_id].reads -= 1
        self._calls[read_id].finish(reply)
        self._finished(1)

    def _finish(self, results: Sequence[ReadResult]) -> None:
        for place, code, text, body in results:
            self._connections[place].reads -= 1
            self._calls[place].finish(body if code == errors.OK else Status(code, text))
        self._finished(len(results))

    def _finished(self, calls: int) -> None:
        self._missing -= calls
        if not self._missing:
            # They name this object, which would stay with all calls until a garbage collection.
            self.finish, self.fail = _nobody, _log_failure
        self._note_answer()

    def _fail(self, error: Exception) -> None:
        """End the calls that have no result yet."""
        _end_all(self._calls, error)
        self._note_answer()

    def _note_answer(self) -> None:
        if not self._is_answered:
            self._is_answered = True
            self._answered()


def _end_all(calls: Sequence[Call], error: Exception) -> None:
    """End the calls that have no answer, because something went wrong with the message that they share."""
    status = calls[0].status_of(error)
    for call in calls:
        if call.has_no_task:
            call.end(status)


def _log_failure(error: Exception) -> None:
    get_logger().error("unexpected error", task="reads of unary calls", exc_info=error)


def _nobody(results: Sequence[ReadResult]) -> None:
    raise AssertionError("a read has two results")


class UnaryReads:
    """Gathers reads and sends them. The result of a call that has been cancelled is dropped."""

    def __init__(self, table: LeaderTable, reads: Reads, connections: ConnectionStates) -> None:
        self._table = table
        self._reads = reads
        self._connections = connections
        self._poller = Poller.get()
        self._gathered: list[tuple[Call, bytes, bool]] = []
        self._unanswered = 0
        """Messages without any result yet."""
        self._unanswered_reads = 0
        self._batch_window = BatchWindow(self._end_gathering)
        self._is_gathering = False

    def start(self, request: bytes, call: Call, *, txn: bool, serializable: bool) -> bool:
        """Begin a read without a task. Return False if no leader is known."""
        if self._table.leader is None:
            return False
        if serializable:  # it goes to the node of its own connection
            self._send_alone(request, call, txn)
            return True
        self._gathered.append((call, request, txn))
        if len(self._gathered) == 1:
            self._is_gathering = self._batch_window.expected >= config.READS_GATHERED_MIN
            if not self._is_gathering:
                self._poller.call_soon(self._send_if_few)
        if self._is_gathering:
            self._batch_window.arrived(len(self._gathered))
        return True

    async def run(self) -> None:
        """Send the reads that have waited for each other, until cancelled."""
        await self._batch_window.run()

    def _end_gathering(self) -> None:
        self._is_gathering = False
        self._send_if_few()

    def _send_alone(self, request: bytes, call: Call, txn: bool) -> None:
        reader = _Caller(call, self._connections.of(call.peer))
        call.withdraw = partial(self._reads.withdraw, reader)
        deadline = waiting_deadline(self._table, call.deadline)
        read = WaitingRead(0, request, txn, 0, deadline, reader.connection.number)
        self._reads.start(reader, [read], serializable=True)

    def _send_if_few(self) -> None:
        """Send what has gathered. If many messages are unanswered, the next answer or a timer sends it."""
        if self._unanswered < config.READ_MESSAGES_UNANSWERED:
            self._send()
        else:
            self._poller.call_later(self._send)

    def _answered(self, reads: int, sent_at: float) -> None:
        self._unanswered -= 1
        self._unanswered_reads -= reads
        self._batch_window.answered(sent_at)
        if not self._is_gathering:
            self._send()

    def _send(self) -> None:
        if not self._gathered:
            return
        gathered, self._gathered = self._gathered, []
        try:
            self._send_together(gathered)
        except Exception as error:
            _end_all([call for call, _, _ in gathered], error)

    def _send_together(self, gathered: Sequence[tuple[Call, bytes, bool]]) -> None:
        calls = [call for call, _, _ in gathered]
        connections = [self._connections.of(call.peer) for call in calls]
        for connection in connections:
            connection.reads += 1
        now, reads = trio.current_time(), []
        for place, (call, request, txn) in enumerate(gathered):
            connection, deadline = connections[place], waiting_deadline(self._table, call.deadline, now)
            # Those with few reads count as one client, whose keys a node reads together.
            client = connection.number if connection.reads > config.READS_OF_A_BUSY_CLIENT else 0
            reads.append(WaitingRead(place, request, txn, 0, deadline, client))
        callers = _Callers(calls, connections, partial(self._answered, len(calls), now))
        self._unanswered += 1
        self._unanswered_reads += len(calls)
        self._batch_window.expected = min(self._unanswered_reads, config.READS_GATHERED_MAX)
        self._reads.start(callers, reads, serializable=False)
