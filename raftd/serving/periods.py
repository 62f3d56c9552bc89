"""Aligns periodic tasks so that they wake up together, because on an idle server waking up costs more than
the work itself."""

from raftd.shared.tasks.clock import current_time


def next_period_at(period_s: float) -> float:
    """Return the multiple of `period_s` on Trio's clock that is nearest to one period from now."""
    return (round(current_time() / period_s) + 1) * period_s
