"""Serves one stream of keepalives, using callbacks.

Many clients open a stream for each keepalive, and a task for it would nearly double the cost.
"""

import math
from collections.abc import Sequence
from typing import Final

import trio

from raftd.serving.frontend.backend import PENDING_TTL, Backend, Leadership, fail_without_leader
from raftd.serving.transport.timeouts import Timeouts
from raftd.shared.budgets import OPERATIONS
from raftd.shared.metadata import TAKES_PENDING
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse
from raftd.shared.transport.call import Call, deadline_exceeded
from raftd.shared.transport.stream import ServedStream, ends_its_call

KEEPALIVES_AT_ONCE: Final = 1024
"""How many of one stream's leases are renewed together."""
PENDING_MAX: Final = OPERATIONS
"""With this many renewals that wait for a commit, a stream is not read."""


class KeepAliveStream:
    """Answers keepalives in order until the client half-closes. A lease that the caller may not renew ends
    the stream, after all earlier responses are sent. The exception is a renewal that waits for a slow commit:
    later renewals overtake it, or the client's other leases could expire meanwhile.

    One renewal is in flight at a time, and the next begins only when the responses are queued. So a client
    that floods or does not read is held back by flow control.
    """

    def __init__(self, backend: Backend, call: Call) -> None:
        self._backend = backend
        self._call = call
        self._stream: ServedStream = call
        self._timeouts = Timeouts.get()
        self._leases: list[int] = []
        """The unanswered keepalives that have been taken from the stream."""
        self._pending: list[int] = []
        """The keepalives that arrived before `_leases`, and are waiting for a commit."""
        self._deadline = math.inf
        """The stream ends at this time, unless a keepalive is answered first."""
        self._responses: Sequence[LeaseKeepAliveResponse] = ()
        self._is_renewing = False
        self._awaiting_leader: trio.CancelScope | None = None
        call.at_end(self._on_ended)
        call.on_ready = self.advance

    @ends_its_call
    def advance(self) -> None:
        """Send the responses that are ready, and then begin the next renewal or finish the call."""
        call = self._call
        if self._is_renewing or call.is_finished or call.ended_by is not None:
            return
        self._timeouts.set(call, call.deadline, deadline_exceeded)
        if self._responses and not call.offer_all(self._responses):
            return
        self._responses = ()
        if not self._leases and len(self._pending) < PENDING_MAX:
            self._leases = [request.ID for request in call.take_all()]
        # The pending leases come first, so that a refusal always refers to the oldest unanswered lease.
        if batch := self._pending[:KEEPALIVES_AT_ONCE] + self._leases[:KEEPALIVES_AT_ONCE]:
            self._is_renewing = True
            backend = self._backend
            self._deadline = min(self._deadline, backend.waiting_deadline(call.deadline))
            self._timeouts.set(call, self._deadline, backend.timeout_status)
            backend.renew(batch, call, self._on_renewed)
        elif call.has_ended:
            call.finish(None)

    async def end_without_leader(self, leadership: Leadership, election_timeout_s: float) -> None:
        """Raise Status if the leader is lost before the call has ended."""
        if not self._call.is_finished:
            with trio.CancelScope() as self._awaiting_leader:
                await fail_without_leader(leadership, election_timeout_s)

    @ends_its_call
    def _on_renewed(self, responses: Sequence[LeaseKeepAliveResponse]) -> None:
        # The batch began with the pending leases, so the first responses are theirs.
        retried_count = min(len(responses), len(self._pending), KEEPALIVES_AT_ONCE)
        del self._leases[: len(responses) - retried_count]
        self._is_renewing, self._responses = False, responses
        # A proxy takes pending responses, and retries those renewals itself. For any other client, they are
        # withheld and retried here.
        if TAKES_PENDING not in self._call.metadata:
            self._pending[:retried_count] = [
                response.ID for response in responses[:retried_count] if response.TTL == PENDING_TTL
            ]
            self._pending += [
                response.ID for response in responses[retried_count:] if response.TTL == PENDING_TTL
            ]
            self._responses = [response for response in responses if response.TTL != PENDING_TTL]
        if self._responses:
            self._deadline = math.inf
        self.advance()

    def _on_ended(self) -> None:
        self._call.on_ready = None  # break the reference cycle
        self._timeouts.clear(self._call)
        if self._awaiting_leader is not None:
            self._awaiting_leader.cancel()
