"""Writes of clients that know nothing of sessions. They are executed exactly once, through sessions of
proxyd's own.

When the leader changes, a write waits and is sent again under its number. Only if proxyd itself dies is the
outcome unknown to the client.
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
    under_way: int = 0


@dataclass(slots=True, eq=False)
class _Message:
    """Writes that were sent together, at a time on Trio's clock."""

    sent_at: float
    is_answered: bool = False


def _leave(window: _Window, withdraw: Callable[[], None]) -> None:
    window.under_way -= 1
    withdraw()


class Writes:
    """Writes go to a session until it is full, in number or in bytes, then to the next one. If all sessions
    are full, writes are refused."""

    def __init__(self, table: LeaderTable, pipeline: Pipeline, connections: ConnectionStates) -> None:
        self._table = table
        self._pipeline = pipeline
        self._connections = connections
        self._windows: list[_Window] = []
        self._gathered: dict[Call, tuple[Kind, bytes]] = {}
        """Calls whose writes are sent next: kind, request."""
        self._batch_window = BatchWindow(self._begin_gathered)
        self.executed = 0

    def start(self, kind: Kind, request: bytes, call: Call) -> bool:
        """Begin a write without a task. Return False if that cannot be: no leader is known, or no session has
        room."""
        if self._table.leader is None or len(request) > REQUEST_BYTES_MAX:
            return False
        self._gathered[call] = (kind, request)
        call.withdraw = partial(self._gathered.__delitem__, call)
        if self._batch_window.expected <= 1 or len(self._gathered) >= config.WRITES_GATHERED:
            self._begin_gathered()
        else:
            self._batch_window.arrived(len(self._gathered))
        return True

    async def run(self) -> None:
        """Send gathered writes until cancelled. Each message becomes one log entry, which costs the nodes
        milliseconds of CPU. So only the write of a single client is sent at once."""
        await self._batch_window.run()

    def _begin_gathered(self) -> None:
        if not self._gathered:
            return  # they have left; no message, and so no reason to expect fewer clients
        gathered, self._gathered = self._gathered, {}
        try:
            self._begin(gathered)
        except Exception as error:
            for call in gathered:
                call.withdraw = None
                call.fail(error)

    def _begin(self, gathered: dict[Call, tuple[Kind, bytes]]) -> None:
        self._batch_window.expected = len(gathered) + sum(window.under_way for window in self._windows)
        calls = list(gathered)
        now = trio.current_time()
        deadlines = {it: waiting_deadline(self._table, it, now) for it in {call.deadline for call in calls}}
        message = _Message(now)
        for window in self._windows:
            together = calls[: config.SESSION_OPERATIONS - window.under_way]
            if not together:
                continue
            begun = window.session.begin_all(
                [
                    (*gathered[call], deadlines[call.deadline], partial(self._finish, call, window, message))
                    for call in together
                ]
            )
            window.under_way += len(begun)
            for call, withdraw in zip(together, begun, strict=False):
                call.withdraw = partial(_leave, window, withdraw)
            calls = calls[len(begun) :]
        for call in calls:  # they wait for room, or for a new session
            call.run_handler()

    def _finish(self, call: Call, window: _Window, message: _Message, answer: Result) -> None:
        window.under_way -= 1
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

        Raises Status with an outcome: raftd's code and text as they came, UNAVAILABLE if the time is up,
        RESOURCE_EXHAUSTED if too much is pending (hazard 95), or INVALID_ARGUMENT for a request that is too
        large to go with others.
        """
        check_leader_wanted(self._table, call.metadata)
        if len(request) > REQUEST_BYTES_MAX:
            raise Status(*errors.REQUEST_TOO_LARGE, outcome=NOT_DONE_OUTCOME)
        window = self._window_with_room(len(request))
        if window is None:
            raise Status(*errors.TOO_MANY_REQUESTS, outcome=NOT_DONE_OUTCOME)
        window.under_way += 1
        try:
            result = await window.session.execute(kind, request, waiting_deadline(self._table, call.deadline))
        finally:
            window.under_way -= 1
        answer = self._answer_of(result, call)
        if isinstance(answer, Status):
            raise answer
        return answer

    async def close(self) -> None:
        """End the sessions, so that the cluster can forget them at once. Best effort, bounded in time."""
        deadline = trio.current_time() + config.SESSION_CLOSE_S
        async with trio.open_nursery() as nursery:
            for window in self._windows:
                nursery.start_soon(window.session.close, deadline)

    def _window_with_room(self, size: int) -> _Window | None:
        limits = config.WRITE_LIMITS
        if self._pipeline.size + size > limits.bytes_max or len(self._pipeline) >= limits.operations_max:
            return None
        for window in self._windows:
            if window.under_way < config.SESSION_OPERATIONS and window.session.has_capacity(size):
                return window
        if len(self._windows) == config.MAX_OWN_SESSIONS:
            return None
        self._windows.append(_Window(Session(self._pipeline, config.SESSION_LIMITS)))
        return self._windows[-1]

    def _answer_of(self, result: Result, call: Call) -> bytes | Status:
        if result.outcome == Outcome.DECIDED and result.code == errors.OK:
            self.executed += 1
            # The client's serializable reads show its write from now on, as at one node of etcd.
            connection = self._connections.of(call.peer)
            connection.revision = max(connection.revision, revision_of(result.body))
            return result.body
        # A decided error has changed nothing, because every check comes before every write.
        outcome = UNKNOWN_OUTCOME if result.outcome == Outcome.UNKNOWN else NOT_DONE_OUTCOME
        if result.outcome == Outcome.UNKNOWN and result.code not in (
            errors.OK,
            errors.UNKNOWN,
            errors.UNAVAILABLE,
        ):
            # Stock clients take other codes for a rejection, and may repeat a write that was done.
            return Status(*errors.TIMEOUT_CONNECTION_LOST, outcome=outcome)
        if result.outcome == Outcome.NOT_DONE and (result.code, result.text) == errors.TIMEOUT:
            return Status(*timeout_error(self._table), outcome=outcome)
        return Status(result.code or errors.UNAVAILABLE, result.text or errors.TIMEOUT.text, outcome)
