"""Samples the latency of reads and writes, for the metrics and the status page."""

from collections.abc import Iterable
from functools import partial

from proxyd import config
from raftd.shared.histogram import CALL_BOUNDS_S, Histogram
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call


class Latencies(Histogram):
    """A histogram of the time from a request's arrival to its reply, unless it fails. Only one in
    `CALLS_PER_SAMPLE` calls is measured, starting with the first, because measuring all would cost too much.
    """

    def __init__(self) -> None:
        super().__init__(CALL_BOUNDS_S)
        self._unmeasured = 0
        """Calls to skip before the next sample."""

    def is_due(self) -> bool:
        """Return True if the call, or message, that has just arrived is to be measured."""
        if self._unmeasured:
            self._unmeasured -= 1
            return False
        self._unmeasured = config.CALLS_PER_SAMPLE - 1
        return True

    def on_arrived(self, call: Call) -> None:
        """Start timing a unary call that has just arrived, if it is sampled."""
        if self.is_due():
            call.at_end(partial(self._on_call_ended, call, current_time()))

    def _on_call_ended(self, call: Call, began: float) -> None:
        if call.status is None:
            self.on_ended(began)

    def on_ended(self, began: float) -> None:
        self.observe(current_time() - began)


class StreamSample:
    """Times one operation of a session stream at a time."""

    def __init__(self, durations: Latencies) -> None:
        self._durations = durations
        self._session: int | None = None
        """None if nothing is being measured."""
        self._number = 0
        self._began = 0.0

    def on_arrived(self, session: int, number: int, *, alone: bool) -> None:
        """Start timing an operation that has just arrived, if it is sampled; reads have session 0. `alone`
        means that nothing else is in flight, so any earlier sample was dropped."""
        if (alone or self._session is None) and self._durations.is_due():
            self._session, self._number, self._began = session, number, current_time()

    def on_answered(self, session: int, numbers: Iterable[int], *, has_succeeded: bool = True) -> None:
        """Stop timing if the sampled operation is among those just answered. It counts if all have
        succeeded."""
        if session == self._session and self._number in numbers:
            self._session = None
            if has_succeeded:
                self._durations.on_ended(self._began)
