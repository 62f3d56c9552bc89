"""Executes the writes of stock clients exactly once, by numbering them in the server's own sessions.

When the leader changes, a write waits and is retried under the same number. Its outcome is unknown to the
client only if the node or proxy that took the call dies, or the deadline passes.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import trio

from raftd.shared import errors
from raftd.shared.errors import NOT_DONE_OUTCOME, UNKNOWN_OUTCOME, Status
from raftd.shared.frontend import limits
from raftd.shared.session.batching import BatchWindow
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from raftd.shared.transport.call import Call

_Write = tuple[Call, Kind, bytes]


@dataclass(slots=True, eq=False)
class _Window:
    session: Session
    in_flight: int = 0


@dataclass(slots=True, eq=False)
class _Message:
    """A batch of writes, with the time on Trio's clock at which it was sent."""

    sent_at: float
    is_answered: bool = False


class UnaryWrites(ABC):
    """Batches writes into a pipeline, which the subclass connects to the leader.

    Each user has their own sessions. One is filled up to its limit of writes or bytes, then the next. When
    all are full, writes are refused.
    """

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._windows: dict[str, list[_Window]] = {}
        """By user, least recently added first."""
        self._in_flight = 0
        self._batch: dict[Call, _Write] = {}
        self._batch_window = BatchWindow(self._send_batch)
        self.executed = 0

    # Implemented by nodes and proxies.

    @abstractmethod
    def _deadline(self, deadline: float, now: float) -> float:
        """Return when to stop waiting, for a caller with this deadline."""

    @abstractmethod
    def _network_s(self) -> float:
        """Return the network's share of the time for a write."""

    @abstractmethod
    def _timeout_error(self) -> errors.Error:
        """Return the error for a write that timed out and is certainly not done."""

    @abstractmethod
    def _reply(self, body: bytes, peer: str) -> bytes:
        """Return the reply to a successful write of the client at `peer`, and record its revision: as at a
        single etcd node, the client's serializable reads must see it from now on."""

    # The fast path, without a task.

    def add(self, kind: Kind, request: bytes, call: Call) -> None:
        """Add a call to the next batch."""
        self._batch[call] = (call, kind, request)
        call.withdraw = partial(self._batch.__delitem__, call)
        if self._batch_window.expected <= 1 or len(self._batch) >= limits.WRITE_BATCH_MAX:
            self._send_batch()
        else:
            self._batch_window.arrived(len(self._batch))

    async def run(self) -> None:
        """Run the batch window's timer until cancelled. Each batch becomes a log entry, which costs the nodes
        milliseconds of CPU, so only a lone client's write is sent immediately."""
        await self._batch_window.run()

    def _send_batch(self) -> None:
        if not self._batch:
            return  # all were withdrawn; keep the estimate of active clients
        batch, self._batch = list(self._batch.values()), {}
        try:
            self._begin(batch)
        except Exception as error:
            for call, _, _ in batch:
                call.withdraw = None
                call.fail(error)

    def _begin(self, batch: list[_Write]) -> None:
        self._batch_window.expected = len(batch) + self._in_flight
        message = _Message(trio.current_time())
        by_user: dict[str, list[_Write]] = {}
        for write in batch:
            by_user.setdefault(write[0].user, []).append(write)
        for user, writes in by_user.items():
            for window in self._windows.get(user, ()):
                if together := writes[: limits.SESSION_OPERATIONS - window.in_flight]:
                    writes = writes[self._begin_in(window, together, message) :]
            for call, _, _ in writes:  # they need a task, to open another session or to be refused
                call.run_handler()

    def _begin_in(self, window: _Window, writes: list[_Write], message: _Message) -> int:
        """Start as many writes as fit in one session, and return their number."""
        deadlines = {
            it: self._deadline(it, message.sent_at) for it in {call.deadline for call, _, _ in writes}
        }
        begun = window.session.begin_all(
            [
                (kind, request, deadlines[call.deadline], partial(self._finish, call, window, message))
                for call, kind, request in writes
            ]
        )
        self._count(window, len(begun))
        for (call, _, _), withdraw in zip(writes, begun, strict=False):
            call.withdraw = partial(self._leave, window, withdraw)
        return len(begun)

    def _count(self, window: _Window, writes: int) -> None:
        window.in_flight += writes
        self._in_flight += writes

    def _leave(self, window: _Window, withdraw: Callable[[], None]) -> None:
        self._count(window, -1)
        withdraw()

    def _finish(self, call: Call, window: _Window, message: _Message, answer: Result) -> None:
        self._count(window, -1)
        call.withdraw = None
        try:
            self._answer(call, message, answer)
        except Exception as error:
            call.fail(error)

    def _answer(self, call: Call, message: _Message, result: Result) -> None:
        if not message.is_answered:
            message.is_answered = True
            self._batch_window.answered(message.sent_at, self._network_s())
        outcome = result.outcome
        if outcome == Outcome.SESSION_EXPIRED or (
            outcome == Outcome.NOT_DONE and (result.code, result.text) == errors.LEADER_CHANGED
        ):
            call.run_handler()
        else:
            call.finish(self._answer_of(result, call.peer))

    # With a task.

    async def execute(
        self, kind: Kind, request: bytes, deadline: float, peer: str = "", user: str = ""
    ) -> bytes:
        """Execute a write, and return the serialized etcd reply.

        Raises Status with an outcome: the leader's code and text, UNAVAILABLE on timeout, RESOURCE_EXHAUSTED
        if too much is pending, or INVALID_ARGUMENT for a request that is too large for the stream.
        """
        if len(request) > self._pipeline.limits.request_bytes_max:
            raise Status(*errors.REQUEST_TOO_LARGE, outcome=NOT_DONE_OUTCOME)
        window = self._window_with_capacity(user, len(request))
        if window is None:
            raise Status(*errors.TOO_MANY_REQUESTS, outcome=NOT_DONE_OUTCOME)
        self._count(window, 1)
        try:
            result = await window.session.execute(
                kind, request, self._deadline(deadline, trio.current_time())
            )
        finally:
            self._count(window, -1)
        answer = self._answer_of(result, peer)
        if isinstance(answer, Status):
            raise answer
        return answer

    async def close(self) -> None:
        """Close the sessions, so that the cluster can drop them at once. Best effort, with a timeout."""
        deadline = trio.current_time() + limits.SESSION_CLOSE_S
        async with trio.open_nursery() as nursery:
            for windows in self._windows.values():
                for window in windows:
                    nursery.start_soon(window.session.close, deadline)

    def _window_with_capacity(self, user: str, size: int) -> _Window | None:
        bounds = self._pipeline.limits
        if self._pipeline.size + size > bounds.bytes_max or len(self._pipeline) >= bounds.operations_max:
            return None
        if user not in self._windows and len(self._windows) >= limits.MAX_SESSION_USERS:
            self._evict_idle_user()
        windows = self._windows.setdefault(user, [])
        for window in windows:
            if window.in_flight < limits.SESSION_OPERATIONS and window.session.has_capacity(size):
                return window
        if len(windows) == limits.MAX_OWN_SESSIONS:
            return None
        windows.append(_Window(Session(self._pipeline, limits.SESSION_LIMITS, user)))
        return windows[-1]

    def _evict_idle_user(self) -> None:
        for user, windows in self._windows.items():
            if not any(window.in_flight for window in windows):
                del self._windows[user]
                return

    def _answer_of(self, result: Result, peer: str) -> bytes | Status:
        if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
            self.executed += 1
            return self._reply(result.body, peer)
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
            return Status(*self._timeout_error(), outcome=outcome)
        return Status(result.code or errors.UNAVAILABLE, result.text or errors.TIMEOUT.text, outcome)
