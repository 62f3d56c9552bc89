"""The operations that wait for their results, as a synchronous state machine.

It builds the messages of the session stream and takes the replies. It has no stream and no clock: callers
pass the time. `clientctl.session_stream.commands` and `clientctl.session_stream.reads` keep the two kinds of
operations; `clientctl.session_stream.pipeline` calls this module.
"""

import math
from collections.abc import Callable

from clientctl.config import COMMAND_BYTES_OVERHEAD, PipelineLimits
from clientctl.session_stream.commands import Ended, PendingCommands
from clientctl.session_stream.deadlines import due_at
from clientctl.session_stream.reads import EndedReads, PendingReads
from clientctl.session_stream.totals import ReplySummary, Totals
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session_stream.messages import Read, encode_request, read_results_of, results_of, written_of

# A server ends a stream on which it receives a larger message. All operations on the stream would fail with
# the one that is too large, and again on each next stream.
_OPERATION_BYTES_MAX = REQUEST_BYTES_MAX + COMMAND_BYTES_OVERHEAD


class PendingOperations:
    """Commands are added to `commands`, reads to `reads`. Callers first ask `has_room`, which keeps `limits`,
    and refuse requests larger than REQUEST_BYTES_MAX.

    `jitter` returns a factor for pauses, in [0.5, 1].
    """

    def __init__(
        self, limits: PipelineLimits, jitter: Callable[[], float], *, keep_reads: bool = True
    ) -> None:
        self.limits = limits
        self.totals = Totals()
        self.commands = PendingCommands(limits, self.totals)
        self.reads = PendingReads(limits, self.totals, keep_reads)
        self.refusal: tuple[int, str] | None = None
        """The code and text for every new operation; None while there is room for some."""
        self.paused_until = -math.inf
        # The text of the present server's latest UNAVAILABLE; empty once it serves.
        self.unavailable_reason = ""
        self._jitter = jitter
        self._pause_s = 0.0

    def has_room(self, size: int, count: int = 1) -> bool:
        """True if `count` operations may be added now. Their requests have `size` bytes together, with
        COMMAND_BYTES_OVERHEAD for each. A single operation always may when no other is pending."""
        totals, limits = self.totals, self.limits
        return self.refusal is None and (
            (count == 1 and not totals.operations)
            or (totals.operations + count <= limits.operations_max and totals.size + size <= limits.bytes_max)
        )

    def fills_a_message(self) -> bool:
        """True if there are unsent operations, and they should be sent now, or after the present pause.

        Reads are sent at once. Commands are sent when there are as many unsent as sent ones, or enough to be
        worth a message. So a single command is sent at once, the commands of some callers share few messages
        (Nagle's algorithm, counted in commands), and those of very many callers keep every server busy.
        """
        if self.reads.unsent:
            return True
        sent, unsent = self.commands.sent, self.commands.unsent
        return 0 < unsent >= min(sent, max(self.limits.message_operations_worth, sent // 4))

    def nearest_deadline(self) -> float:
        """Return the time at which to call `expire`. By then the operation in question may have ended."""
        return due_at(self.totals.nearest)

    def next_request(self, now: float) -> Request | None:
        """Return the next message, or None when there is nothing to send now.

        It has as many unsent operations as fit, and they count as sent from here on. Operations past their
        deadlines are ended instead of sent (hazard 92).
        """
        if now >= self.totals.nearest:
            self.expire(now)
        if now < self.paused_until or not (self.commands.unsent or self.reads.unsent):
            return None
        reads: list[Read] = []
        used = 0
        if self.reads.unsent:
            # They get at most half of the message, so that neither kind starves the other.
            reads, used = self.reads.next_reads(now, self.limits.message_bytes_max // 2)
        batches, used = self.commands.next_batches(now, used)
        assert used <= max(self.limits.message_bytes_max, _OPERATION_BYTES_MAX), f"a message of {used} bytes"
        return encode_request(batches, reads)

    def receive(self, reply: Reply, now: float) -> ReplySummary:
        """Take a reply from the present stream. Raises Status if it cannot be decoded."""
        summary = ReplySummary(reply.not_leader if reply.HasField("not_leader") else None)
        ended = self.commands.receive(results_of(reply), written_of(reply), now, summary)
        ended_reads = self.reads.receive(read_results_of(reply), now, summary)
        if summary.again:
            self.unavailable_reason = summary.reason
            self._pause(now)
        elif summary.served:
            self.unavailable_reason = ""
            self._pause_s = 0.0
        _deliver(ended, ended_reads)
        return summary

    def _pause(self, now: float) -> None:
        """Begin a pause before sending again, unless one is running: several answers may ask for it (hazard
        95)."""
        if now >= self.paused_until:
            self._pause_s = min(max(self._pause_s * 2, self.limits.pause_min_s), self.limits.pause_max_s)
            self.paused_until = now + self._pause_s * self._jitter()

    def stream_ended(self, *, unprocessed: bool = False) -> None:
        """Keep the unanswered operations for the next stream, in order, because the present one has ended.

        `unprocessed`: it is certain that the server has not read what was sent (no such service).
        """
        self.paused_until = -math.inf
        self.unavailable_reason = ""
        self.commands.stream_ended(unprocessed=unprocessed)
        self.reads.stream_ended()

    def expire(self, now: float) -> None:
        """End the operations past their deadlines."""
        if now >= self.nearest_deadline():
            self.totals.nearest = math.inf
            _deliver(self.commands.expire(now), self.reads.expire(now))

    def end_all(self, code: int, text: str) -> None:
        """End all operations with `code` and `text`, commands as not done or unknown."""
        _deliver(self.commands.end_all(code, text), self.reads.end_all(code, text))


def _deliver(ended: list[Ended], ended_reads: list[EndedReads]) -> None:
    for finish, results in ended:
        finish(results)
    for finish_reads, read_results in ended_reads:
        finish_reads(read_results)
