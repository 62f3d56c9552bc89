"""Shows progress on stderr: as one redrawn line on a terminal, and otherwise as an occasional new line.

`Progress` is for one load run, `StepProgress` for a benchmark with many steps.
"""

import sys
import time
from typing import TextIO

from bench.config import ESTIMATE_WEIGHT_S, PLAIN_PROGRESS_INTERVAL_S, PROGRESS_INTERVAL_S
from bench.generator.recorder import Interval


class Progress:
    """A progress line fed by the generator processes' intervals. `seconds` or `total` gives the length of the
    run."""

    def __init__(
        self,
        what: str,
        *,
        seconds: float | None = None,
        total: int | None = None,
        stream: TextIO | None = None,
    ) -> None:
        self._what = what
        self._seconds, self._total = seconds, total
        self._stream = stream or sys.stderr
        self._redraws = self._stream.isatty()
        self._every_s = PROGRESS_INTERVAL_S if self._redraws else PLAIN_PROGRESS_INTERVAL_S
        self._started_at = self._shown_at = time.monotonic()
        self._operations = self._errors = 0
        """The counts since the line was last shown."""
        self._all_operations = self._all_errors = 0
        self._p99_ms = 0.0

    def take(self, interval: Interval) -> None:
        if interval.load_began is not None and interval.load_began > self._started_at:
            # The time that the generator processes needed to start is not part of the load.
            self._started_at = self._shown_at = interval.load_began
        self._operations += interval.operations
        self._errors += interval.errors
        self._all_operations += interval.operations
        self._all_errors += interval.errors
        self._p99_ms = max(self._p99_ms, interval.p99_ms or 0.0)
        now = time.monotonic()
        if now - self._shown_at >= self._every_s:
            self._show(now)

    def _show(self, now: float) -> None:
        rate = self._operations / (now - self._shown_at)
        line = (
            f"{self._what}: {rate:,.0f} ops/s, "
            + (f"p99 {self._p99_ms:.1f} ms, " if self._p99_ms else "")
            + f"{self._all_errors} errors{self._time_left_text(now, rate)}"
        )
        self._stream.write(f"\r{line}\x1b[K" if self._redraws else f"{line}\n")
        self._stream.flush()
        self._operations = self._errors = 0
        self._p99_ms = 0.0
        self._shown_at = now

    def _time_left_text(self, now: float, rate: float) -> str:
        if self._seconds is not None:
            return f", {max(0.0, self._seconds - (now - self._started_at)):.0f} s left"
        if self._total is not None and rate:
            return f", {max(0.0, (self._total - self._all_operations) / rate):.0f} s left"
        return ""

    def close(self) -> None:
        """Clear the progress line."""
        if self._redraws:
            self._stream.write("\r\x1b[K")
            self._stream.flush()


class StepProgress:
    """The progress of a benchmark whose steps have estimated durations, in seconds. Actual durations correct
    the estimate of the remaining time. Each step prints a line, with its live load below it."""

    def __init__(self, planned_s: float, stream: TextIO | None = None) -> None:
        self._left_s = planned_s
        """The planned time of the current and all later steps. `_done_s` is that of the finished steps."""
        self._done_s = 0.0
        self._step_s = 0.0
        self._stream = stream or sys.stderr
        self._started_at: float | None = None
        self._live: Progress | None = None

    def step(self, what: str, planned_s: float) -> None:
        """Finish the previous step, and start this one."""
        self.close()
        now = time.monotonic()
        self._started_at = now if self._started_at is None else self._started_at
        self._done_s += self._step_s
        self._left_s -= self._step_s
        self._step_s = planned_s
        # Blend in the planned pace, because the first steps may be too short to extrapolate from.
        pace = (now - self._started_at + ESTIMATE_WEIGHT_S) / (self._done_s + ESTIMATE_WEIGHT_S)
        self._stream.write(f"{what}  [{_duration(max(planned_s, self._left_s) * pace)} left]\n")
        self._stream.flush()
        if self._stream.isatty():
            self._live = Progress("  now", seconds=planned_s, stream=self._stream)

    def expect(self, left_s: float) -> None:
        """Replace the plan: the steps after the current one will take this long."""
        self._left_s = self._step_s + left_s

    def take(self, interval: Interval) -> None:
        if self._live is not None:
            self._live.take(interval)

    def close(self) -> None:
        if self._live is not None:
            self._live.close()
            self._live = None


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"
