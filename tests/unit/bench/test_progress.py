"""The progress of a run, on a terminal and in a file."""

import io

import pytest

from bench.generator.progress import Progress, StepProgress
from bench.generator.recorder import Interval


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Clock:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        monkeypatch.setattr("bench.generator.progress.time.monotonic", lambda: self.now)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def test_a_terminal_shows_rate_p99_errors_and_time_left_on_one_line(clock: Clock) -> None:
    terminal = Terminal()
    progress = Progress("put", seconds=10.0, stream=terminal)
    clock.now += 2.0
    progress.take(Interval(500, 0, 1.5))
    clock.now += 2.0
    progress.take(Interval(700, 3, 2.5))
    assert terminal.getvalue().split("\r")[1:] == [
        "put: 250 ops/s, p99 1.5 ms, 0 errors, 8 s left\x1b[K",
        "put: 350 ops/s, p99 2.5 ms, 3 errors, 6 s left\x1b[K",
    ]
    progress.close()
    assert terminal.getvalue().endswith("\r\x1b[K")


def test_a_file_gets_plain_lines_and_fewer(clock: Clock) -> None:
    file = io.StringIO()
    progress = Progress("put", total=5000, stream=file)
    for _ in range(12):
        clock.now += 0.5
        progress.take(Interval(50, 0, 1.0))
    progress.close()
    assert file.getvalue() == "put: 100 ops/s, p99 1.0 ms, 0 errors, 45 s left\n"


def test_the_start_of_the_generator_does_not_lower_the_first_rate(clock: Clock) -> None:
    file = io.StringIO()
    progress = Progress("put", seconds=12.0, stream=file)
    began = clock.now = clock.now + 3.0
    for _ in range(10):
        clock.now += 0.5
        progress.take(Interval(50, 0, 1.0, load_began=began))
    assert file.getvalue() == "put: 100 ops/s, p99 1.0 ms, 0 errors, 7 s left\n"


def test_the_time_left_of_many_steps_follows_how_long_the_first_ones_took(clock: Clock) -> None:
    file = io.StringIO()
    progress = StepProgress(10_000.0, file)
    clock.now += 500.0  # what comes before the first step is not experience
    progress.step("one", 1000.0)
    clock.now += 2010.0  # twice as long as was guessed
    progress.step("two", 1000.0)
    clock.now += 10.0
    progress.take(Interval(1, 0, 1.0))
    progress.step("three", 8000.0)
    progress.close()
    assert file.getvalue().splitlines() == [
        "one  [167 min left]",
        "two  [300 min left]",
        "three  [135 min left]",
    ]


def test_a_very_short_first_step_hardly_affects_the_estimate(clock: Clock) -> None:
    file = io.StringIO()
    progress = StepProgress(60.005, file)
    progress.step("one", 0.005)
    clock.now += 1.0
    progress.step("two", 60.0)
    assert file.getvalue().splitlines()[-1] == "two  [66 s left]"


def test_a_step_shows_its_load_live_on_a_terminal(clock: Clock) -> None:
    terminal = Terminal()
    progress = StepProgress(60.0, terminal)
    progress.step("one", 30.0)
    clock.now += 1.0
    progress.take(Interval(90, 1, 4.0))
    progress.step("two", 30.0)
    shown = terminal.getvalue()
    assert shown.startswith(
        "one  [60 s left]\n\r  now: 90 ops/s, p99 4.0 ms, 1 errors, 29 s left\x1b[K\r\x1b[K"
    )
