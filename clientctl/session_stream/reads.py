"""The reads that wait for their results, as a synchronous state machine. `clientctl.session_stream.pending`
calls it.

Reads change nothing, so they may be sent again to any server at any time. Many callers share a stream, and
each chooses its own ids, so reads are numbered anew here; results carry the caller's ids again.

Invariant: a read is in exactly one of `unsent` and `_sent`; or it has ended and is in neither.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice

from clientctl.config import COMMAND_BYTES_OVERHEAD, PipelineLimits
from clientctl.session_stream.deadlines import is_last_word, remaining_ms
from clientctl.session_stream.totals import ReplySummary, Totals
from raftd.shared import errors
from raftd.shared.session_stream.messages import Read, ReadResult, named


class WaitingRead:
    """A read without a result. `id` is its caller's, `deadline` a time of Trio's clock; the others are as in
    `Read`."""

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
_Taken = tuple[WaitingRead, FinishReads]
"""A read, and the callback for its result."""
EndedReads = tuple[FinishReads, Sequence[ReadResult]]
"""Results to deliver once the state here is consistent again, because `FinishReads` may add reads at once."""


class PendingReads:
    """With `keep`, a read that its server answers with UNAVAILABLE is sent again; without it, that ends
    it."""

    def __init__(self, limits: PipelineLimits, totals: Totals, keep: bool) -> None:
        self._limits = limits
        self._totals = totals
        self._keep = keep
        self.unsent: dict[int, _Taken] = {}
        self._sent: dict[int, _Taken] = {}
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
        """Forget a read whose caller has left."""
        waiting = self._sent.pop(number, None) or self.unsent.pop(number, None)
        if waiting is not None:
            read, _ = waiting
            self._subtract((read,))

    def _subtract(self, reads: Collection[WaitingRead]) -> None:
        """Take reads that have ended out of the totals."""
        self._totals.operations -= len(reads)
        self._totals.size -= sum([len(read.request) for read in reads]) + COMMAND_BYTES_OVERHEAD * len(reads)

    def next_reads(self, now: float, bytes_max: int) -> tuple[list[Read], int]:
        """Return unsent reads of up to `bytes_max` together, and their size; at least one if there is one.

        They count as sent from here on.
        """
        reads: list[tuple[int, bytes, bool, int, int, int]] = []
        used = 0
        previous, ms = math.inf, 0
        for number, (read, _) in islice(self.unsent.items(), self._limits.message_operations_max):
            size = len(read.request) + COMMAND_BYTES_OVERHEAD
            if used and used + size > bytes_max:
                break
            used += size
            if read.deadline != previous:  # reads that came together have the same deadline
                previous, ms = read.deadline, remaining_ms(read.deadline, now)
            reads.append((number, read.request, read.txn, read.min_revision, ms, read.client))
        if len(reads) == len(self.unsent):
            self._sent.update(self.unsent)
            self.unsent.clear()
        else:
            for number, _, _, _, _, _ in reads:
                self._sent[number] = self.unsent.pop(number)
        return named(Read, reads), used

    def receive(self, results: Sequence[ReadResult], now: float, summary: ReplySummary) -> list[EndedReads]:
        """Take results from the present stream. Results of reads that were not sent on it are ignored."""
        deliveries: list[tuple[FinishReads, list[tuple[int, int, str, bytes]]]] = []
        over: list[WaitingRead] = []
        ended: list[tuple[int, int, str, bytes]] = []
        again: dict[int, _Taken] = {}
        previous: FinishReads | None = None
        for number, code, text, body in results:
            waiting = self._sent.pop(number, None)
            if waiting is None:
                continue
            read, finish = waiting
            if code != errors.UNAVAILABLE:
                summary.served = True
            elif self._keep and not is_last_word(read.deadline, now):
                summary.send_again(text)
                again[number] = waiting
                continue
            else:
                summary.unavailable = True
            over.append(read)
            if finish is not previous:
                previous, ended = finish, []
                deliveries.append((finish, ended))
            ended.append((read.id, code, text, body))
        if over:
            self._subtract(over)
        if again:
            self.unsent = again | self.unsent
        return [(finish, named(ReadResult, ended)) for finish, ended in deliveries]

    def stream_ended(self) -> None:
        """Keep the unanswered reads for the next stream, in order."""
        self.unsent, self._sent = self._sent | self.unsent, {}

    def expire(self, now: float) -> list[EndedReads]:
        """End the reads past their deadlines."""
        due = []
        for number, (read, _) in (self._sent | self.unsent).items():
            if read.deadline <= now:
                due.append(number)
            else:
                self._totals.nearest = min(self._totals.nearest, read.deadline)
        return self._end(due, *errors.TIMEOUT)

    def end_all(self, code: int, text: str) -> list[EndedReads]:
        """End all reads with `code` and `text`."""
        return self._end([*self._sent, *self.unsent], code, text)

    def _end(self, numbers: Iterable[int], code: int, text: str) -> list[EndedReads]:
        deliveries: list[EndedReads] = []
        for number in numbers:
            waiting = self._sent if number in self._sent else self.unsent
            read, finish = waiting.pop(number)
            self._subtract((read,))
            deliveries.append((finish, [ReadResult(read.id, code, text)]))
        return deliveries
