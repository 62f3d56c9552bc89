"""Searches for the highest rate that a cluster sustains. It does no I/O itself.

Short probes narrow the rate down, and a long run confirms it. If that fails, a few lower rates are tried, so
the result is always a rate that has passed a long run.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from bench.config import (
    SEARCH_BACKOFFS,
    SEARCH_FIRST_STRIDE,
    SEARCH_PRECISION,
    SEARCH_PROBES_MAX,
    SEARCH_RATE_MIN,
    SEARCH_SECOND_CHANCES,
)


@dataclass(frozen=True, slots=True)
class RateSearch:
    """`probe` and `confirm` offer a rate for a short and for a long time, and return whether it held.
    `rate_max` returns the highest rate that may be offered next."""

    probe: Callable[[float], Awaitable[bool]]
    confirm: Callable[[float], Awaitable[bool]]
    rate_max: Callable[[], float]

    async def run(self, guess: float) -> float | None:
        """Return the sustainable rate, or None if no rate was confirmed."""
        if not (rate := await self._narrow_down(guess)):
            return None
        failed = math.inf
        for backoff in (1.0, *SEARCH_BACKOFFS):
            rate = self._allowed(rate / backoff)
            if not 0 < rate < failed:
                break
            if await self.confirm(rate):
                return rate
            failed = rate
        return None

    async def _narrow_down(self, guess: float) -> float:
        """Return the highest rate that has passed a probe, or 0."""
        passed, failed, second_chances = 0.0, math.inf, SEARCH_SECOND_CHANCES
        rate, stride = self._allowed(guess), SEARCH_FIRST_STRIDE
        is_repeated = False
        for _ in range(SEARCH_PROBES_MAX):
            if not passed < rate < failed or failed <= passed * SEARCH_PRECISION:
                break
            if await self.probe(rate):
                passed = rate
            elif second_chances and not is_repeated:
                second_chances, is_repeated = second_chances - 1, True
                continue
            else:
                failed = rate
            is_repeated = False
            if passed and failed < math.inf:
                rate = self._allowed(math.sqrt(passed * failed))
            else:
                rate = self._allowed(passed * stride if passed else failed / stride)
                stride *= stride
        return passed

    def _allowed(self, rate: float) -> float:
        """Return the nearest rate that may be offered, cut to three digits, or 0 if there is none."""
        rate = min(max(rate, SEARCH_RATE_MIN), self.rate_max())
        if rate < SEARCH_RATE_MIN:
            return 0.0
        unit: int = 10 ** max(0, len(str(int(rate))) - 3)
        return float(rate // unit * unit)
