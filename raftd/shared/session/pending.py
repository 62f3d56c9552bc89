"""Tracks pending operations, as a state machine without I/O.

It builds the session stream's requests and processes its replies. Callers pass in the time.
`raftd.shared.session.commands` and `raftd.shared.session.reads` hold the two kinds of operations;
`raftd.shared.session.pipeline` drives this module.
"""

import math
from collections.abc import Callable

from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.codec import encode_request, read_results_of, results_of, written_of
from raftd.shared.session.commands import Ended, PendingCommands
from raftd.shared.session.deadlines import due_at
from raftd.shared.session.draining import Drain
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, PipelineLimits
from raftd.shared.session.messages import Read
from raftd.shared.session.reads import EndedReads, PendingReads
from raftd.shared.session.totals import ReplySummary, Totals


class PendingOperations:
    """All pending `commands` and `reads`. Before adding one, callers check `has_capacity`, which enforces
    `limits`, and reject requests above its `request_bytes_max`.

    `jitter` returns a factor in [0.5, 1] for the backoff.
    """

    def __init__(
        self, limits: PipelineLimits, jitter: Callable[[], float], *, keep_reads: bool = True
    ) -> None:
        self.limits = limits
        self.totals = Totals()
        self.commands = PendingCommands(limits, self.totals)
        self.reads = PendingReads(limits, self.totals, keep_reads)
        self.refusal: tuple[int, str] | None = None
        """The code and text with which new operations are rejected after shutdown; None until then."""
        self.paused_until = -math.inf
        # The text of the current server's latest UNAVAILABLE; empty once it serves again.
        self.unavailable_reason = ""
        self._jitter = jitter
        self._backoff_s = 0.0

    def has_capacity(self, size: int, count: int = 1) -> bool:
        """True if `count` operations may be added now. `size` is the total size of their requests, including
        COMMAND_BYTES_OVERHEAD for each. A single operation always fits if nothing else is pending."""
        totals, limits = self.totals, self.limits
        return self.refusal is None and (
            (count == 1 and not totals.operations)
            or (totals.operations + count <= limits.operations_max and totals.size + size <= limits.bytes_max)
        )

    def nearest_deadline(self) -> float:
        """Return when to call `expire` next. The operation with that deadline may have finished by then."""
        return due_at(self.totals.nearest)

    def next_request(self, now: float) -> Request | None:
        """Return the next message, or None if there is nothing to send now.

        It holds as many unsent operations as fit, which are marked as sent. Expired operations are failed
        instead of sent.
        """
        if now >= self.totals.nearest:
            self.expire(now)
        if now < self.paused_until or not (self.commands.unsent or self.reads.unsent):
            return None
        reads: list[Read] = []
        used_bytes = 0
        if self.reads.unsent:
            # Reads get at most half of the message, so that neither kind starves the other.
            reads, used_bytes = self.reads.next_reads(now, self.limits.message_bytes_max // 2)
        batches, used_bytes = self.commands.next_batches(now, used_bytes)
        # A server ends the stream if it receives a larger message. One oversized operation would then fail
        # all others, on this stream and on every later one.
        bytes_max = max(self.limits.message_bytes_max, self.limits.request_bytes_max + COMMAND_BYTES_OVERHEAD)
        assert used_bytes <= bytes_max, f"a message of {used_bytes} bytes"
        request = encode_request(batches, reads)
        if any(users := [self.commands.user_of(batch) for batch in batches]):
            request.users.extend(users)
        return request

    def receive(self, reply: Reply, now: float) -> ReplySummary:
        """Process a reply from the current stream. Raises Status if it cannot be decoded."""
        summary = ReplySummary(reply.not_leader if reply.HasField("not_leader") else None)
        ended = self.commands.receive(results_of(reply), written_of(reply), now, summary)
        ended_reads = self.reads.receive(read_results_of(reply), now, summary)
        if summary.again:
            self.unavailable_reason = summary.reason
            self._back_off(now)
        elif summary.served:
            self.unavailable_reason = ""
            self._backoff_s = 0.0
        _deliver(ended, ended_reads)
        return summary

    def receive_drained(self, drain: Drain, reply: Reply, now: float) -> None:
        """Process a reply from a draining stream. Raises Status if it cannot be decoded."""
        results = [*results_of(reply), *[result for puts in written_of(reply) for result in puts.results()]]
        _deliver(self.commands.receive_drained(drain, results, now), [])

    def end_drain(self, drain: Drain, now: float) -> None:
        """Expect nothing more from a draining stream."""
        _deliver(self.commands.end_drain(drain, now), [])

    def _back_off(self, now: float) -> None:
        """Start a backoff to avoid a retry storm, unless an earlier response has already started one."""
        if now >= self.paused_until:
            self._backoff_s = min(max(self._backoff_s * 2, self.limits.pause_min_s), self.limits.pause_max_s)
            self.paused_until = now + self._backoff_s * self._jitter()

    def on_stream_ended(self, *, unprocessed: bool = False) -> None:
        """Requeue the unanswered operations for the next stream, in order.

        `unprocessed` means that the server certainly did not read them, for example because it lacks the
        service.
        """
        self.paused_until = -math.inf
        self.unavailable_reason = ""
        self.commands.on_stream_ended(unprocessed=unprocessed)
        self.reads.on_stream_ended()

    def expire(self, now: float) -> None:
        """Fail the operations whose deadlines have passed."""
        if now >= self.nearest_deadline():
            self.totals.nearest = math.inf
            _deliver(self.commands.expire(now), self.reads.expire(now))

    def end_all(self, code: int, text: str, body: bytes = b"") -> None:
        """Fail all operations with `code` and `text`; commands fail as not done or unknown."""
        _deliver(self.commands.end_all(code, text, body), self.reads.end_all(code, text, body))

    def expire_sessions(self, code: int, text: str) -> None:
        """Fail the commands of all sessions, as unknown or as SESSION_EXPIRED."""
        _deliver(self.commands.expire_sessions(code, text), [])


def _deliver(ended: list[Ended], ended_reads: list[EndedReads]) -> None:
    for finish, results in ended:
        finish(results)
    for finish_reads, read_results in ended_reads:
        finish_reads(read_results)
