"""Runs a job in isolation if it is suspected of crashing its workers.

The jobs of a dead process all return to the queue together. If they always ran together, they would all use
up their attempts along with the one that causes the crash. Most crashes have other causes, so a job's first
attempt does not make it a suspect.
"""

import math
from typing import Final

from clientctl.recipes.queue.keys import FreeJob

JOB_ISOLATION_MAX_S: Final = 30.0
"""A suspect job waits at most this long for the client's other jobs to end, and delays the following jobs by
at most this long."""


def is_suspect(job: FreeJob) -> bool:
    """True if the last of several attempts ended without a release, which would have set a due time."""
    return job.attempts.begun > 1 and not job.attempts.due_ms


class Isolation:
    """Decides which jobs a client may start beside those that it holds. No job holds up another one for
    longer than `JOB_ISOLATION_MAX_S`. Times are on Trio's clock."""

    def __init__(self) -> None:
        self.blocked_until = -math.inf
        """The time until which `admit` lets no job start, unless a running job ends earlier."""
        self._started_at: dict[bytes, float] = {}
        self._last_suspect = b""

    def admit(self, jobs: list[FreeJob], now: float) -> list[FreeJob]:
        """Return the jobs that may start now, and record them as started."""
        suspect = next(filter(is_suspect, jobs), None)
        # An ordinary job waits only for a running suspect. A suspect waits for all running jobs.
        if suspect is None:
            started_at = self._started_at.get(self._last_suspect, -math.inf)
        else:
            started_at = max(self._started_at.values(), default=-math.inf)
        self.blocked_until = started_at + JOB_ISOLATION_MAX_S
        if now < self.blocked_until:
            return []
        if suspect is not None:
            jobs, self._last_suspect = [suspect], suspect.position
        self._started_at.update((job.position, now) for job in jobs)
        return jobs

    def on_ended(self, position: bytes) -> None:
        self._started_at.pop(position, None)
