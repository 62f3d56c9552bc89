"""Executes the writes of stock clients exactly once, by numbering them in the server's own sessions.

When the leader changes, a write waits and is retried under the same number. The client is left with an
unknown outcome only if the node or proxy that took the call dies, or the deadline passes.
"""

from abc import ABC, abstractmethod
from functools import partial
from typing import Final

import trio

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX, SHUTDOWN_STEP_S
from raftd.shared.session.limits import SERVER_LIMITS, SessionLimits
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call

MAX_SESSIONS: Final = 2_048
"""A node keeps one session for each of this many users. Beyond that, an idle session is dropped, and expires
in the cluster."""
_SESSION_LIMITS: Final = SessionLimits(window_bytes_max=SERVER_LIMITS.bytes_max)
CLOSE_SESSIONS_S: Final = SHUTDOWN_STEP_S / 5
"""How long a stopping server waits for its sessions to be closed."""


class UnaryWrites(ABC):
    """Passes writes to a pipeline, which the subclass connects to the leader."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._sessions: dict[str, Session] = {}
        """The session of each user, in the order in which they were opened."""
        self.executed = 0

    def add(self, kind: Kind, request: bytes, call: Call) -> None:
        """Execute a write, and finish its call. Raises Status if too many writes are waiting already."""
        pipeline = self._pipeline
        if (
            pipeline.queues.count >= pipeline.limits.operations_max
            or pipeline.queues.size_bytes > pipeline.limits.bytes_max
        ):
            raise errors.TOO_MANY_REQUESTS.not_done()
        session = self._sessions.get(call.user) or self._open_session(call.user)
        withdraw = session.begin(
            kind, request, self._deadline(call.deadline), partial(self._on_result, kind, request, call)
        )
        if not call.is_finished:
            call.withdraw = withdraw

    async def close(self) -> None:
        """Close the sessions, so that the cluster can drop them at once. Best effort, with a timeout."""
        deadline = current_time() + CLOSE_SESSIONS_S
        async with trio.open_nursery() as nursery:
            for session in self._sessions.values():
                nursery.start_soon(session.close, deadline)

    def _open_session(self, user: str) -> Session:
        if len(self._sessions) >= MAX_SESSIONS:
            for other, session in self._sessions.items():
                if session.is_idle:
                    del self._sessions[other]
                    break
        session = self._sessions[user] = Session(self._pipeline, _SESSION_LIMITS, user)
        return session

    def _on_result(self, kind: Kind, request: bytes, call: Call, result: Result) -> None:
        """Finish a call with its command's result.

        The batching is told first, because a caller that has its reply is likely to call again, and the next
        message waits briefly for such callers.
        """
        self._pipeline.batching.on_caller_answered()
        if len(result.body) <= LARGE_MESSAGE_BYTES_MAX:
            self._finish(call, result)
        else:  # decoding has just copied the reply, and a second copy would block the event loop for too long
            Poller.get().call_later(partial(self._finish, call, result))

    def _finish(self, call: Call, result: Result) -> None:
        try:
            if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
                self.executed += 1
                call.finish(self._complete_reply(result.body, call.peer))
            else:
                call.finish(self._status_of(result))
        except Exception as error:  # an error here must not fail the other writes in the same message
            call.fail(error)

    def _status_of(self, result: Result) -> Status:
        """Return what a stock client is told about a result other than success. Such a client may ignore the
        outcome in the trailer, so the code alone must not mislead it."""
        code, text = result.code or errors.UNAVAILABLE, result.text or errors.TIMEOUT.text
        error = result._replace(code=code, text=text).status()
        if result.outcome == Outcome.UNKNOWN:
            # Stock clients take any other code for a rejection, and might retry a write that was done.
            if code not in (errors.UNKNOWN, errors.UNAVAILABLE):
                error = errors.TIMEOUT_CONNECTION_LOST.status()
            return error.with_outcome(Outcome.UNKNOWN)
        if result.outcome == Outcome.NOT_DONE and errors.TIMEOUT.matches(result):
            return self._timeout_error().not_done()
        # A command that was refused has changed nothing, because all checks precede all writes.
        return error.with_outcome(Outcome.NOT_DONE)

    # Implemented by nodes and proxies.

    @abstractmethod
    def _deadline(self, deadline: float) -> float:
        """Return when to stop waiting, for a caller with this deadline."""

    @abstractmethod
    def _timeout_error(self) -> errors.Error:
        """Return the error for a write that timed out and is certainly not done."""

    @abstractmethod
    def _complete_reply(self, body: bytes, peer: str) -> bytes:
        """Return the reply to a successful write of the client at `peer`, and record the write's revision. As
        at a single etcd node, the client's serializable reads must see that revision from now on."""
