"""Guesses which user of a shared lock or semaphore is calling, because `release` has no argument. It exists
only for programs that share these objects; a permit from `Semaphore.new_permit` needs no guess.

The task or thread is not enough for the guess. A generator, such as a dependency of FastAPI, may be
resumed by another thread, which has meanwhile worked for another user.

Nothing new may use this module.
"""

import inspect
from types import FrameType
from typing import NamedTuple


class Caller(NamedTuple):
    """Identifies who has called a method of a lock. `runner` is the task or thread, and `frames` are the
    function calls in progress, innermost first."""

    runner: object
    frames: list[FrameType]

    @classmethod
    def of_method(cls, runner: object, helpers: int = 0) -> Caller:
        """Describe the caller of a lock's method. `helpers` is the number of stack frames between that method
        and this function."""
        frames = []
        frame = inspect.currentframe()
        while frame := frame and frame.f_back:
            frames.append(frame)
        return cls(runner, frames[1 + helpers :])

    def to_keep(self) -> Caller:
        """Return a copy with only the innermost frame. The outer frames may be shared with other users."""
        return Caller(self.runner, self.frames[:1])

    def likeness(self, kept: Caller) -> int:
        """Rank how likely this caller is the user who was recorded as `kept`: 3 for the same function call, 2
        for the same task or thread, 1 for a call nested in the recorded one, and otherwise 0."""
        if kept.frames and kept.frames == self.frames[:1]:
            return 3
        if self.runner == kept.runner:
            return 2
        return int(any(frame in self.frames for frame in kept.frames))
