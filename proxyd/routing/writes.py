"""Executes the writes of stock clients exactly once, by numbering them in the proxy's own sessions.

When the leader changes, a write waits and is retried under the same number. Its outcome is unknown to the
client only if the proxy itself dies or the deadline passes.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import trio

from clientctl.session_stream.pipeline import Pipeline
from clientctl.session_stream.session import Session
from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.batching import BatchWindow
from proxyd.routing.connection_state import ConnectionStates
from proxyd.routing.deadlines import check_leader_wanted, timeout_error, waiting_deadline
from raftd.shared import errors
from raftd.shared.errors import NOT_DONE_OUTCOME, UNKNOWN_OUTCOME, Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.session_stream.fast_codec import revision_of
from raftd.shared.session_stream.messages import Kind, Outcome, Result
from raftd.shared.transport.call import Call


@dataclass(slots=True, eq=False)
class _Window:
    session: Session
    in_flight: int = 0


@dataclass(slots=True, eq=False)
class _Message:
    """A batch of writes, with the time on Trio's clock at which it was sent."""

    sent_at: float
    is_answered: bool = False


def _leave(window: _Window, withdraw: Callable[[], None]) -> None:
    window.in_flight -= 1
    withdraw()


class Writes:
    """Fills one session up to its limit of writes or bytes, then the next. When all are full, writes are
    refused."""

    def __init__(self, table: LeaderTable, pipeline: Pipeline, connections: ConnectionStates) -> None:
        self._table = table
        self._pipeline = pipeline
        self._connections = connections
        self._windows: list[_Window] = []
        self._batch: dict[Call, tuple[Kind, bytes]] = {}
        """The calls of the next batch, with kind and request."""
        self._batch_window = BatchWindow(self._send_batch)
        self.executed = 0

    def start(self, kind: Kind, request: bytes, call: Call) -> bool:
        """Start a write without a task. Return False if it needs one: no leader is known, or the request is
        too large."""
        if self._table.leader is None or len(request) > REQUEST_BYTES_MAX:
            return False
        self._batch[call] = (kind, request)
        call.withdraw = partial(self._batch.__delitem__, call)
        if self._batch_window.expected <= 1 or len(self._batch) >= config.WRITE_BATCH_MAX:
            self._send_batch()
        else:
            self._batch_window.arrived(len(self._batch))
        return True

    async def run(self) -> None:
        """Run the batch window's timer until cancelled. Each batch becomes a log entry, which costs the nodes
        milliseconds of CPU, so only a lone client's write is sent immediately."""
        await self._batch_window.run()

    def _send_batch(self) -> None:
        if not self._batch:
            return  # all were withdrawn; keep the estimate of active clients
        batch, self._batch = self._batch, {}
        try:
            self._begin(batch)
        except Exception as error:
            for call in batch:
                call.withdraw = None
                call.fail(error)

    def _begin(self, batch: dict[Call, tuple[Kind, bytes]]) -> None:
        self._batch_window.expected = len(batch) + sum(window.in_flight for window in self._windows)
        calls = list(batch)
        now = trio.current_time()
        deadlines = {it: waiting_deadline(self._table, it, now) for it in {call.deadline for call in calls}}
        message = _Message(now)
        for window in self._windows:
            together = calls[: config.SESSION_OPERATIONS - window.in_flight]
            if not together:
                continue
            begun = window.session.begin_all(
                [
                    (*batch[call], deadlines[call.deadline], partial(self._finish, call, window, message))
                    for call in together
                ]
            )
            window.in_flight += len(begun)
            for call, withdraw in zip(together, begun, strict=False):
                call.withdraw = partial(_leave, window, withdraw)
            calls = calls[len(begun) :]
        for call in calls:  # they need a task, to open another session or to be refused
            call.run_handler()

    def _finish(self, call: Call, window: _Window, message: _Message, answer: Result) -> None:
        window.in_flight -= 1
        call.withdraw = None
        try:
            self._answer(call, message, answer)
        except Exception as error:
            call.fail(error)

    def _answer(self, call: Call, message: _Message, result: Result) -> None:
        if not message.is_answered:
            message.is_answered = True
            self._batch_window.answered(message.sent_at)
        if result.outcome == Outcome.SESSION_EXPIRED:
            call.run_handler()
        else:
            call.finish(self._answer_of(result, call))

    async def execute(self, kind: Kind, request: bytes, call: Call) -> bytes:
        """Execute the write of a unary call, and return the serialized etcd reply.

        Raises Status with an outcome: the node's code and text, UNAVAILABLE on timeout, RESOURCE_EXHAUSTED if
        too much is pending, or INVALID_ARGUMENT for a request that is too large to share a stream.
        """
        check_leader_wanted(self._table, call.metadata)
        if len(request) > REQUEST_BYTES_MAX:
            raise Status(*errors.REQUEST_TOO_LARGE, outcome=NOT_DONE_OUTCOME)
        window = self._window_with_capacity(len(request))
        if window is None:
            raise Status(*errors.TOO_MANY_REQUESTS, outcome=NOT_DONE_OUTCOME)
        window.in_flight += 1
        try:
            result = await window.session.execute(kind, request, waiting_deadline(self._table, call.deadline))
        finally:
            window.in_flight -= 1
        answer = self._answer_of(result, call)
        if isinstance(answer, Status):
            raise answer
        return answer

    async def close(self) -> None:
        """Close the sessions, so that the cluster can drop them at once. Best effort, with a timeout."""
        deadline = trio.current_time() + config.SESSION_CLOSE_S
        async with trio.open_nursery() as nursery:
            for window in self._windows:
                nursery.start_soon(window.session.close, deadline)

    def _window_with_capacity(self, size: int) -> _Window | None:
        limits = config.WRITE_LIMITS
        if self._pipeline.size + size > limits.bytes_max or len(self._pipeline) >= limits.operations_max:
            return None
        for window in self._windows:
            if window.in_flight < config.SESSION_OPERATIONS and window.session.has_capacity(size):
                return window
        if len(self._windows) == config.MAX_OWN_SESSIONS:
            return None
        self._windows.append(_Window(Session(self._pipeline, config.SESSION_LIMITS)))
        return self._windows[-1]

    def _answer_of(self, result: Result, call: Call) -> bytes | Status:
        if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
            self.executed += 1
            # From now on the client's serializable reads see its write, as at a single etcd node.
            connection = self._connections.of(call.peer)
            connection.revision = max(connection.revision, revision_of(result.body))
            return result.body
        # A command that was refused has changed nothing, because all checks precede all writes.
        outcome = UNKNOWN_OUTCOME if result.outcome == Outcome.UNKNOWN else NOT_DONE_OUTCOME
        if result.outcome == Outcome.UNKNOWN and result.code not in (
            errors.OK,
            errors.UNKNOWN,
            errors.UNAVAILABLE,
        ):
            # Stock clients take any other code for a rejection, and might retry a write that was done.
            return Status(*errors.TIMEOUT_CONNECTION_LOST, outcome=outcome)
        if result.outcome == Outcome.NOT_DONE and (result.code, result.text) == errors.TIMEOUT:
            return Status(*timeout_error(self._table), outcome=outcome)
        return Status(result.code or errors.UNAVAILABLE, result.text or errors.TIMEOUT.text, outcome)
