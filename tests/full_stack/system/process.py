"""A simulated process: its own Trio run, which the world advances round by round, as guest mode does."""

import contextvars
import math
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import outcome
import trio
from trio._core import _run
from trio._core._entry_queue import EntryQueue

from tests.full_stack.system.readiness import Waits, Wakeup
from tests.full_stack.system.world import World

ROUND_S = (0.000_02, 0.000_2)
"""The time until a round of Trio or a thread that can run does so."""
LATE_SHARE = 0.01
LATE_S = 0.01
"""That share of them comes up to so much later."""
UPTIME_S = (100, 10_000)
"""The monotonic clock at the start: no two processes agree on it."""


class Process(trio.abc.Clock):
    """Runs `main` on the machine `host`. `ended` gets its outcome, unless the process is killed before."""

    def __init__(
        self,
        world: World,
        host: str,
        life: int,
        main: Callable[[], Awaitable[object]],
        ended: Callable[[outcome.Outcome], None],
    ) -> None:
        self.world = world
        self.host = host
        self.random = world.random(f"program {host} {life}")
        self.is_alive = True
        self.is_frozen = False
        world.kept.append(self)
        self.thread_delays_s: dict[str, float] = {}
        """By a thread's name, how much longer it waits for a processor."""
        self.round_s = 0.0
        """Up to so much more time passes between rounds of Trio, as in a busy process: work piles up."""
        self._scheduler = world.random(f"scheduler {host} {life}")
        self._uptime_s = self._scheduler.randrange(*UPTIME_S)
        self._ended = ended
        self._held: list[Callable[[], None]] = []
        self._is_awake = False
        self._alarm_at = math.inf
        self._waits = Waits()
        self._runner = _run.Runner(
            clock=self,
            instruments=_run.Instruments(()),
            io_manager=self._waits,
            system_context=contextvars.Context(),
            ki_manager=_run.KIManager(),
            strict_exception_groups=True,
            entry_queue=EntryQueue(wakeup=Wakeup(self.wake)),
        )
        self._runner.asyncgens.install_hooks(self._runner)
        self._generator_hooks = sys.get_asyncgen_hooks()
        self._rounds = _run.unrolled_run(self._runner, main, (), host_uses_signal_set_wakeup_fd=True)
        self.wake()

    def start_clock(self) -> None:
        """Does nothing: the world's clock is already running."""

    def current_time(self) -> float:
        return self._uptime_s + self.world.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.current_time()

    def call(self, function: Callable[..., object], *arguments: object) -> None:
        """Have a function called on the Trio thread, unless the program is ending."""
        with suppress(trio.RunFinishedError):
            self._runner.entry_queue.run_sync_soon(function, *arguments)

    def schedule(self, code: Callable[[], None], delay_s: float = 0.0) -> None:
        """Run code of this process when it gets a processor."""
        delay_s += self._scheduler.uniform(*ROUND_S)
        if self._scheduler.random() < LATE_SHARE:
            delay_s += self._scheduler.uniform(0, LATE_S)
        self.world.after(delay_s, partial(self._execute, code))

    def wake(self) -> None:
        """Wake Trio, so that it polls what it is waiting for."""
        if not self._is_awake:
            self._is_awake = True
            self.schedule(self._round, self.round_s and self._scheduler.uniform(0, self.round_s))

    def thaw(self) -> None:
        self.is_frozen = False
        held, self._held = self._held, []
        for code in held:
            self.schedule(code)

    def _execute(self, code: Callable[[], None]) -> None:
        if self.is_frozen:
            self._held.append(code)
        elif self.is_alive:
            self.world.running = self
            code()

    def _round(self) -> None:
        self._is_awake = False
        _run.GLOBAL_RUN_CONTEXT.runner, _run._r = self._runner, self._scheduler
        sys.set_asyncgen_hooks(*self._generator_hooks)
        sleep_s = next(self._rounds, None)
        vars(_run.GLOBAL_RUN_CONTEXT).clear()
        if sleep_s is None:
            self.is_alive = False
            self._ended(self._runner.main_task_outcome)
        elif not sleep_s or self._waits.ready():
            self.wake()
        elif self.world.now + sleep_s < self._alarm_at:
            self._alarm_at = self.world.now + sleep_s
            self.world.after(sleep_s, self._ring)

    def _ring(self) -> None:
        if self.world.now >= self._alarm_at:
            self._alarm_at = math.inf
            self.wake()
