"""Records a run's measurements: one exact sample per operation, and failures by their text.

Each generator process fills a `Recorder`, and the parent merges their `Recording`s. All modes share one rule:

- The rate and the gaps count every answer that arrives in the measured window, whenever it was asked for.
- The latencies cover every operation that was waiting at some time in the window. One that failed counts
  until a retry could have been answered, which is the first answer to an operation of its kind that was sent
  after the failure. Without such an answer it counts until the run ends, as does one that was never sent or
  was cut off. So neither a timeout nor a quick refusal improves the figures.

*Service time* runs from when an operation was sent. *Response time* adds the time for which it was due while
all clients were waiting, so a stall counts against every operation that it delayed (no coordinated omission).
"""

import base64
import math
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import compress, pairwise
from typing import Any, NamedTuple

from bench.config import ERROR_TEXTS_MAX, OTHER_ERRORS
from bench.model.load import Second
from bench.statistics import Distribution, milliseconds, percentile

READ, WRITE, EVENT = 0, 1, 2
KIND_NAMES = {READ: "get", WRITE: "put", EVENT: "event"}

_NS_PER_S = 1_000_000_000


@dataclass(slots=True)
class Recording:
    """The samples of a run, in nanoseconds; operation i is at index i of each array. An object for each would
    take several times the memory, and a run can have millions.

    `ended` is relative to the start of the measured window. `queued` is how long each operation waited for a
    free client, and is empty in a closed loop. `failed` holds the time of each failure. `backlogs` holds, by
    kind, the evenly spaced waits of operations that have no sample. `unsent` counts operations still
    waiting for a free client at the window's end, `in_flight` those cut off by an early stop, and `not_found`
    the reads that found no key. `window_s` is the window's length, `opened_s` how much later than planned it
    opened, and `warmup` and `warmup_errors` count the answers and the failures before that.
    """

    kinds: bytearray = field(default_factory=bytearray)
    is_answered: bytearray = field(default_factory=bytearray)
    ended: array[int] = field(default_factory=lambda: array("q"))
    service: array[int] = field(default_factory=lambda: array("q"))
    queued: array[int] = field(default_factory=lambda: array("q"))
    failed: array[int] = field(default_factory=lambda: array("q"))
    backlogs: list[tuple[int, range]] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    warmup_errors: Counter[str] = field(default_factory=Counter)
    unsent: int = 0
    in_flight: int = 0
    not_found: int = 0
    window_s: float = 0.0
    opened_s: float = 0.0
    warmup: int = 0

    def __len__(self) -> int:
        """Return the number of operations that were answered."""
        return self.is_answered.count(True)

    def answers_of(self, kind: int) -> int:
        return bytes(compress(self.kinds, self.is_answered)).count(kind)

    @property
    def delayed(self) -> int:
        """The number of operations that were sent late, because all clients were waiting."""
        return len(self.queued) - self.queued.count(0)

    @property
    def response(self) -> array[int]:
        if not self.queued:
            return self.service
        return array("q", map(int.__add__, self.service, self.queued, strict=True))

    def latencies(self, kind: int | None = None) -> Distribution:
        """Return the response times of all operations, or of one kind, whether they were answered or not."""
        if kind is None:
            return Distribution(self.response, (waits for _, waits in self.backlogs))
        samples = (ns for ns, other_kind in zip(self.response, self.kinds, strict=True) if other_kind == kind)
        return Distribution(samples, (waits for other_kind, waits in self.backlogs if other_kind == kind))

    def _answers_in_window(self) -> list[int]:
        end = int(self.window_s * _NS_PER_S)
        return [ns for ns in compress(self.ended, self.is_answered) if ns < end]

    @property
    def completed_in_window(self) -> int:
        return len(self._answers_in_window())

    def longest_gap_s(self) -> float:
        """Return the longest time in the window without an answer, including at its start and end."""
        moments = [0, *sorted(self._answers_in_window()), int(self.window_s * _NS_PER_S)]
        return max(later - earlier for earlier, later in pairwise(moments)) / _NS_PER_S

    def series(self) -> list[Second]:
        """Return a time series: for each second, the answers, the failures, and the response times of the
        operations whose wait ended in it. The last second also has those that ended after the window."""
        seconds: list[list[int]] = [[] for _ in range(max(1, math.ceil(self.window_s)))]
        last = len(seconds) - 1
        for ended, response in zip(self.ended, self.response, strict=True):
            seconds[min(ended // _NS_PER_S, last)].append(response)
        answers = Counter(ns // _NS_PER_S for ns in self._answers_in_window())
        failures = Counter(min(ns // _NS_PER_S, last) for ns in self.failed)
        points = []
        for second, samples in enumerate(seconds):
            ordered = Distribution(samples, (waits for _, waits in self.backlogs) if second == last else ())
            p50, p99 = (
                milliseconds(percentile(ordered, share)) if ordered else None for share in (0.5, 0.99)
            )
            points.append(
                Second(
                    second=second, operations=answers[second], errors=failures[second], p50_ms=p50, p99_ms=p99
                )
            )
        return points

    def add(self, other: Recording) -> None:
        """Merge another process's samples. Its window must not open before this one, which is extended."""
        assert bool(self.queued) == bool(other.queued) or not self.service or not other.service
        self.kinds += other.kinds
        self.is_answered += other.is_answered
        self.backlogs += other.backlogs
        self.service += other.service
        self.queued += other.queued
        later_s = other.opened_s - self.opened_s
        later_ns = int(later_s * _NS_PER_S)
        self.ended.extend(ns + later_ns for ns in other.ended)
        self.failed.extend(ns + later_ns for ns in other.failed)
        for text, count in other.errors.items():
            count_error(self.errors, text, count)
        for text, count in other.warmup_errors.items():
            count_error(self.warmup_errors, text, count)
        self.unsent += other.unsent
        self.in_flight += other.in_flight
        self.not_found += other.not_found
        self.warmup += other.warmup
        self.window_s = max(self.window_s, later_s + other.window_s)

    def to_json(self) -> dict[str, Any]:
        return {
            **{
                name: base64.b64encode(getattr(self, name)).decode()
                for name in ("kinds", "is_answered", "ended", "service", "queued", "failed")
            },
            "backlogs": [(kind, waits.start, waits.stop, waits.step) for kind, waits in self.backlogs],
            "errors": dict(self.errors),
            "warmup_errors": dict(self.warmup_errors),
            "unsent": self.unsent,
            "in_flight": self.in_flight,
            "not_found": self.not_found,
            "window_s": self.window_s,
            "opened_s": self.opened_s,
            "warmup": self.warmup,
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Recording:
        def samples(name: str) -> array[int]:
            return array("q", base64.b64decode(document[name]))

        return cls(
            kinds=bytearray(base64.b64decode(document["kinds"])),
            is_answered=bytearray(base64.b64decode(document["is_answered"])),
            ended=samples("ended"),
            service=samples("service"),
            queued=samples("queued"),
            failed=samples("failed"),
            backlogs=[(kind, range(*waits)) for kind, *waits in document["backlogs"]],
            errors=Counter(document["errors"]),
            warmup_errors=Counter(document["warmup_errors"]),
            unsent=document["unsent"],
            in_flight=document["in_flight"],
            not_found=document["not_found"],
            window_s=document["window_s"],
            opened_s=document["opened_s"],
            warmup=document["warmup"],
        )


@dataclass(frozen=True, slots=True)
class Interval:
    """Statistics since the last progress report. `load_began` is when the whole load began, on the monotonic
    clock."""

    operations: int
    errors: int
    p99_ms: float | None
    load_began: float | None = None


class _Failure(NamedTuple):
    due: float
    sent: float
    ended: float


class Recorder:
    """Records operations as they finish. Times are seconds on one clock. The measured window opens at
    `begin`; operations that end before that are warm-up, and are only counted.

    An operation's `due` time is earlier than `sent` only if it had to wait for a free client. The generator's
    own lateness is not the server's latency.
    """

    def __init__(self, begin: float, *, open_loop: bool) -> None:
        self.begin = begin
        self.recording = Recording()
        self._is_open_loop = open_loop
        self._recent_service_ns: list[int] = []
        self._recent_errors = 0
        self._awaiting_retry: defaultdict[int, deque[_Failure]] = defaultdict(deque)
        """By kind, the failed operations that are still counting."""

    def done(self, kind: int, due: float, sent: float, ended: float) -> None:
        """Record an answer."""
        self._recent_service_ns.append(int((ended - sent) * 1e9))
        self._add_sample(kind, due, sent, ended, is_answered=True)
        failures = self._awaiting_retry[kind]
        while failures and failures[0].ended <= sent:
            failure = failures.popleft()
            self.unanswered(kind, failure.due, failure.sent, ended)

    def failed(self, kind: int, due: float, sent: float, ended: float, text: str) -> None:
        """Record an operation that ended with an error."""
        self.error(ended, text)
        if ended >= self.begin:
            self._awaiting_retry[kind].append(_Failure(due, sent, ended))

    def error(self, moment: float, text: str, count: int = 1) -> None:
        """Count errors, without a sample."""
        self._recent_errors += count
        if count and moment >= self.begin:
            self.recording.failed.extend([int((moment - self.begin) * 1e9)] * count)
            count_error(self.recording.errors, text, count)
        elif count:
            count_error(self.recording.warmup_errors, text, count)

    def unanswered(self, kind: int, due: float, sent: float, until: float) -> None:
        """Record an operation that still had no answer at `until`."""
        self._add_sample(kind, due, sent, until, is_answered=False)

    def backlog(self, kind: int, count: int, last_due: float, interval_s: float, until: float) -> None:
        """Record `count` operations that fell due at regular intervals, and had no answer at `until`."""
        if count > 0 and until >= self.begin:
            shortest_ns, step_ns = max(0, int((until - last_due) * 1e9)), max(1, round(interval_s * 1e9))
            self.recording.backlogs.append((kind, range(shortest_ns, shortest_ns + count * step_ns, step_ns)))

    def close(self, now: float, end: float) -> None:
        """Complete the recording of a run that ends `now`, and whose window was to close at `end`."""
        for kind, failures in self._awaiting_retry.items():
            for due, sent, _ in failures:
                self.unanswered(kind, due, sent, now)
        self._awaiting_retry.clear()
        self.recording.window_s = max(0.0, min(now, end) - self.begin)

    def _add_sample(self, kind: int, due: float, sent: float, ended: float, is_answered: bool) -> None:
        if ended < self.begin:
            self.recording.warmup += is_answered
            return
        recording = self.recording
        recording.kinds.append(kind)
        recording.is_answered.append(is_answered)
        recording.ended.append(int((ended - self.begin) * 1e9))
        recording.service.append(int((ended - sent) * 1e9))
        if self._is_open_loop:
            recording.queued.append(int((sent - due) * 1e9))

    def take_interval(self) -> Interval:
        recent, self._recent_service_ns = sorted(self._recent_service_ns), []
        errors, self._recent_errors = self._recent_errors, 0
        return Interval(len(recent), errors, milliseconds(percentile(recent, 0.99)) if recent else None)


def count_error(errors: Counter[str], text: str, count: int) -> None:
    """Count a failure under its text, or under OTHER_ERRORS if there are too many distinct texts."""
    has_own_entry = text in errors or len(errors) < ERROR_TEXTS_MAX
    errors[text if has_own_entry else OTHER_ERRORS] += count


def merged(recordings: Iterable[Recording]) -> Recording:
    parts = list(recordings)
    whole = Recording(opened_s=min((part.opened_s for part in parts), default=0.0))
    for recording in parts:
        whole.add(recording)
    return whole
