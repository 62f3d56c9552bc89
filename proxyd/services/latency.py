"""How long reads and writes take, for the metrics and for the status page."""

from collections.abc import Iterable
from functools import partial

import trio

from proxyd import config
from raftd.shared.process.histogram import CALL_BOUNDS_S, Histogram
from raftd.shared.transport.call import Call


class Latencies(Histogram):
    """Durations from the arrival of a request until its answer. One in `CALLS_PER_SAMPLE` calls is measured,
    the first for a start: measuring all would cost each call more than is learned."""

    def __init__(self) -> None:
        super().__init__(CALL_BOUNDS_S)
        self._unmeasured = 0
        """Calls that pass before the next one is measured."""

    def is_due(self) -> bool:
        """Return True if the call, or message, that has just arrived is to be measured."""
        if self._unmeasured:
            self._unmeasured -= 1
            return False
        self._unmeasured = config.CALLS_PER_SAMPLE - 1
        return True

    def begins(self, call: Call) -> None:
        """Take note of a unary call that has just arrived."""
        if self.is_due():
            call.at_end = partial(self.ended, trio.current_time())

    def ended(self, began: float) -> None:
        self.observe(trio.current_time() - began)


class StreamSample:
    """The operation of a session stream that is being measured, one at a time."""

    def __init__(self, durations: Latencies) -> None:
        self._durations = durations
        self._session: int | None = None
        """None if nothing is being measured."""
        self._number = 0
        self._began = 0.0

    def begins(self, session: int, number: int, *, alone: bool) -> None:
        """Take note of an operation that has just arrived; reads have session 0. `alone` is True if nothing
        else is under way: then one that was being measured has been dropped."""
        if (alone or self._session is None) and self._durations.is_due():
            self._session, self._number, self._began = session, number, trio.current_time()

    def answered(self, session: int, numbers: Iterable[int]) -> None:
        """Take note of the operations of a session that have just been answered."""
        if session == self._session and self._number in numbers:
            self._session = None
            self._durations.ended(self._began)
