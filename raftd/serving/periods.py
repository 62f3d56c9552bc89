"""Lets periodic tasks share their wake-ups, which cost an idle server more than their work."""

import trio


def next_period_at(period_s: float) -> float:
    """Return the multiple of `period_s` on Trio's clock that is nearest to one period from now."""
    return (round(trio.current_time() / period_s) + 1) * period_s
