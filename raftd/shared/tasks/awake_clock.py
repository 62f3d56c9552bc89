"""A clock for timeouts that detect failed peers. It stops while this process is paused.

A process that was paused, as in a frozen virtual machine, has not been listening, and its peers' answers wait
in the kernel. So the pause must not count as their silence. A pause is detected when a timer fires late.

An overloaded server therefore takes longer to notice a dead peer. Callers' deadlines and a lock holder's
estimate of its lease use the real clock, because others keep running.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Final

import trio

from raftd.shared.limits import CHECK_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import spawn_supervised

TICK_S: Final = CHECK_S
TICKS_PER_TIMEOUT: Final = 4
"""A pause is noticed only at the next tick, so up to one tick of a pause may count towards a timeout."""
LATE_S: Final = 0.05
"""A tick that is no later than this shows load, not a pause."""


class AwakeClock:
    """One per Trio run; `get` returns it. It detects pauses while a `Timeout` or a block of `ticking` is
    active, and otherwise advances like Trio's clock."""

    _current: Final[trio.lowlevel.RunVar[AwakeClock | None]] = trio.lowlevel.RunVar("AwakeClock", None)

    def __init__(self) -> None:
        self._paused_s = 0.0
        """The total length of all pauses so far."""
        self._timeouts: dict[Timeout, None] = {}
        self._tick_at = math.inf
        """On Trio's clock. Infinite while the timer is not running."""
        self._timer = trio.CancelScope()

    @classmethod
    def get(cls) -> AwakeClock:
        clock = cls._current.get()
        if clock is None:
            cls._current.set(clock := cls())
        return clock

    def now(self) -> float:
        """Return the time of Trio's clock, without the pauses."""
        # While a tick is overdue, the clock stands still: the pause has not been added to `_paused_s` yet.
        return min(current_time(), self._tick_at + LATE_S) - self._paused_s

    @contextmanager
    def ticking(self) -> Iterator[None]:
        """Detect pauses during the block, for code that compares readings of `now`."""
        with Timeout(math.inf) as never:
            self._watch(never)
            yield

    def _watch(self, timeout: Timeout) -> None:
        self._timeouts[timeout] = None
        if self._tick_at == math.inf:
            spawn_supervised(self._run)
        self._tick_at = self._timer.deadline = min(self._tick_at, self._tick_for(timeout))

    def _tick_for(self, timeout: Timeout) -> float:
        left_s = timeout.expires_at - self.now()
        return current_time() + max(0.0, min(TICK_S, timeout.seconds / TICKS_PER_TIMEOUT, left_s))

    async def _run(self) -> None:
        while self._tick_at < math.inf:
            with trio.CancelScope(deadline=self._tick_at) as self._timer:
                await trio.sleep_forever()
            self._paused_s += max(0.0, current_time() - self._tick_at - LATE_S)
            self._tick_at = math.inf
            now = self.now() + 1e-6  # a tick at exactly the due time must not miss it by rounding
            for timeout in [timeout for timeout in self._timeouts if timeout.expires_at <= now]:
                del self._timeouts[timeout]
                timeout.scope.cancel()
            self._tick_at = min(map(self._tick_for, self._timeouts), default=math.inf)


class Timeout:
    """Like `trio.move_on_after`, on the `AwakeClock`. `scope` is the block's cancel scope."""

    def __init__(self, seconds: float) -> None:
        self._clock = AwakeClock.get()
        self.scope = trio.CancelScope()
        self.seconds = seconds
        self.expires_at = math.inf

    def restart(self, seconds: float) -> None:
        """Within the block: expire this long from now instead."""
        self.seconds, self.expires_at = seconds, self._clock.now() + seconds
        self._clock._watch(self)

    def stop(self) -> None:
        """Never expire, unless restarted."""
        self._clock._timeouts.pop(self, None)

    def __enter__(self) -> Timeout:
        self.scope.__enter__()
        if self.seconds < math.inf:
            self.restart(self.seconds)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self.stop()
        return self.scope.__exit__(kind, error, traceback)


def awake_time() -> float:
    """Return the time of this run's `AwakeClock`."""
    return AwakeClock.get().now()


async def sleep_awake(seconds: float) -> None:
    """Like `trio.sleep`, on the `AwakeClock`."""
    with Timeout(seconds):
        await trio.sleep_forever()
