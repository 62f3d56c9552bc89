"""Measures how long numbered work, such as the entries of a log, has been waiting."""

from bisect import bisect_right
from typing import Final

MARKS_MAX: Final = 1024
"""With this many marks, the older half is thinned out, which makes long ages a little shorter."""


class Backlog:
    """Remembers when each number was first reached. The caller passes in the time."""

    def __init__(self) -> None:
        self._numbers: list[int] = []
        self._times: list[float] = []

    def reach(self, number: int, now: float) -> None:
        """Record that there is work up to this number."""
        if not self._numbers or number > self._numbers[-1]:
            if len(self._numbers) >= MARKS_MAX:
                del self._numbers[1 : MARKS_MAX // 2 : 2], self._times[1 : MARKS_MAX // 2 : 2]
            self._numbers.append(number)
            self._times.append(now)

    def age_s(self, finished: int, now: float) -> float:
        """Return the age of the oldest work after the number `finished`; 0 if there is none."""
        position = bisect_right(self._numbers, finished)
        return now - self._times[position] if position < len(self._times) else 0.0
