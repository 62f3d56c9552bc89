"""Tracks pending reads, as a state machine without I/O. Called by `raftd.shared.session.pending`.

Reads have no side effects, so they can be retried on any server at any time. Many callers share a stream and
each chooses its own ids, so reads are renumbered here, and results are mapped back to the caller's ids.

Invariant: a pending read is in exactly one of `unsent` and `_sent`; a finished one is in neither.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice

from raftd.shared import errors
from raftd.shared.session.deadlines import is_too_late_to_retry, remaining_ms
from raftd.shared.session.fast_codec import named
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, PipelineLimits
from raftd.shared.session.messages import Read, ReadResult
from raftd.shared.session.totals import ReplySummary, Totals


class WaitingRead:
    """A pending read. `id` is chosen by the caller, and `deadline` is on Trio's clock. The other fields are
    as in `Read`."""

    __slots__ = ("client", "deadline", "id", "min_revision", "request", "txn")

    def __init__(
        self, id: int, request: bytes, txn: bool, min_revision: int, deadline: float, client: int = 0
    ) -> None:
        self.id = id
        self.request = request
        self.txn = txn
        self.min_revision = min_revision
        self.deadline = deadline
        self.client = client


FinishReads = Callable[[Sequence[ReadResult]], None]
_Entry = tuple[WaitingRead, FinishReads]
"""A read, and the callback for its result."""
EndedReads = tuple[FinishReads, Sequence[ReadResult]]
"""A callback and its results. Delivery is deferred until the state is consistent, because the callback may
add reads."""


class PendingReads:
    """The pending reads of all callers. A read that gets UNAVAILABLE is retried if `retries_unavailable`, and
    fails otherwise."""

    def __init__(self, limits: PipelineLimits, totals: Totals, retries_unavailable: bool) -> None:
        self._limits = limits
        self._totals = totals
        self._retries_unavailable = retries_unavailable
        self.unsent: dict[int, _Entry] = {}
        self._sent: dict[int, _Entry] = {}
        self._next_number = 1

    def take(self, reads: Iterable[WaitingRead], finish: FinishReads) -> int:
        """Add reads whose results go to `finish`. Returns the number of the last one, for `withdraw`."""
        number = self._next_number
        totals = self._totals
        for read in reads:
            self.unsent[number] = (read, finish)
            number += 1
            totals.size += len(read.request) + COMMAND_BYTES_OVERHEAD
            if read.deadline < totals.nearest:
                totals.nearest = read.deadline
        totals.operations += number - self._next_number
        self._next_number = number
        return number - 1

    def withdraw(self, number: int) -> None:
        """Drop a read whose caller has given up."""
        waiting = self._sent.pop(number, None) or self.unsent.pop(number, None)
        if waiting is not None:
            read, _ = waiting
            self._subtract((read,))

    def oldest(self) -> tuple[int, WaitingRead] | None:
        """Return the read that has been pending longest, with its number."""
        for number, (read, _) in (self._sent or self.unsent).items():
            return number, read
        return None

    def settle(self, number: int, body: bytes) -> bool:
        """Finish a read with the reply that a copy of it has got from another server. Return False if it has
        ended already."""
        waiting = self._sent.get(number) or self.unsent.get(number)
        if waiting is None:
            return False
        read, finish = waiting
        self.withdraw(number)
        finish([ReadResult(read.id, body=body)])
        return True

    def _subtract(self, reads: Collection[WaitingRead]) -> None:
        """Subtract finished reads from the totals."""
        self._totals.operations -= len(reads)
        self._totals.size -= sum([len(read.request) for read in reads]) + COMMAND_BYTES_OVERHEAD * len(reads)

    def next_reads(self, now: float, bytes_max: int) -> tuple[list[Read], int]:
        """Return unsent reads totalling at most `bytes_max` (but at least one, if there is any), and their
        size.

        The reads are marked as sent.
        """
        reads: list[tuple[int, bytes, bool, int, int, int]] = []
        used = 0
        previous_deadline, ms = math.inf, 0
        for number, (read, _) in islice(self.unsent.items(), self._limits.message_operations_max):
            size = len(read.request) + COMMAND_BYTES_OVERHEAD
            if used and used + size > bytes_max:
                break
            used += size
            if read.deadline != previous_deadline:  # reads from one batch share a deadline
                previous_deadline, ms = read.deadline, remaining_ms(read.deadline, now)
            reads.append((number, read.request, read.txn, read.min_revision, ms, read.client))
        if len(reads) == len(self.unsent):
            self._sent.update(self.unsent)
            self.unsent.clear()
        else:
            for number, _, _, _, _, _ in reads:
                self._sent[number] = self.unsent.pop(number)
        return named(Read, reads), used

    def receive(self, results: Sequence[ReadResult], now: float, summary: ReplySummary) -> list[EndedReads]:
        """Process results from the current stream, ignoring those for reads that were not sent on it."""
        deliveries: list[tuple[FinishReads, list[tuple[int, int, str, bytes]]]] = []
        finished_reads: list[WaitingRead] = []
        callback_results: list[tuple[int, int, str, bytes]] = []
        retries: dict[int, _Entry] = {}
        previous_callback: FinishReads | None = None
        for number, code, text, body in results:
            waiting = self._sent.pop(number, None)
            if waiting is None:
                continue
            read, finish = waiting
            if code != errors.UNAVAILABLE:
                summary.served = True
            elif self._retries_unavailable and not is_too_late_to_retry(read.deadline, now):
                summary.send_again(text)
                retries[number] = waiting
                continue
            else:
                summary.unavailable = True
            finished_reads.append(read)
            # Consecutive results with the same callback are delivered in one call.
            if finish is not previous_callback:
                previous_callback, callback_results = finish, []
                deliveries.append((finish, callback_results))
            callback_results.append((read.id, code, text, body))
        if finished_reads:
            self._subtract(finished_reads)
        if retries:
            self.unsent = retries | self.unsent
        return [(finish, named(ReadResult, callback_results)) for finish, callback_results in deliveries]

    def on_stream_ended(self) -> None:
        """Requeue the unanswered reads for the next stream, in order."""
        self.unsent, self._sent = self._sent | self.unsent, {}

    def drop_min_revisions(self) -> None:
        """Let the unsent reads be served at any revision."""
        for read, _ in self.unsent.values():
            read.min_revision = 0

    def expire(self, now: float) -> list[EndedReads]:
        """Fail the reads whose deadlines have passed."""
        due = []
        for number, (read, _) in (self._sent | self.unsent).items():
            if read.deadline <= now:
                due.append(number)
            else:
                self._totals.nearest = min(self._totals.nearest, read.deadline)
        return self._fail(due, *errors.TIMEOUT)

    def end_all(self, code: int, text: str, body: bytes = b"") -> list[EndedReads]:
        """Fail all reads with these `failure_fields`."""
        return self._fail([*self._sent, *self.unsent], code, text, body)

    def _fail(self, numbers: Iterable[int], code: int, text: str, body: bytes = b"") -> list[EndedReads]:
        deliveries: list[EndedReads] = []
        for number in numbers:
            queue = self._sent if number in self._sent else self.unsent
            read, finish = queue.pop(number)
            self._subtract((read,))
            deliveries.append((finish, [ReadResult(read.id, code, text, body)]))
        return deliveries
