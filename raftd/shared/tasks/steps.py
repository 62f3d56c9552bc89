"""Records the long steps of the event loop, for `raftd.serving.process.loop_monitor`.

A step is what the loop does without a break: a callback, or a task from one await to the next.
"""

from typing import Final

NOTED_S: Final = 0.005
"""Shorter steps are not recorded."""


class LongSteps:
    """The longest step since the last call of `take`."""

    def __init__(self) -> None:
        self._name = ""
        self._took_s = 0.0

    def note(self, name: str, took_s: float) -> None:
        # A nested part of a step is recorded first, and has the more specific name. That name is kept if the
        # part took most of the time.
        if took_s > 2 * self._took_s:
            self._name = name
        self._took_s = max(self._took_s, took_s)

    def take(self) -> tuple[str, float]:
        """Return the longest step's name and duration, and reset the record."""
        longest, self._name, self._took_s = (self._name, self._took_s), "", 0.0
        return longest


long_steps: Final = LongSteps()
