"""Converts the durations that callers give, as seconds or as a `timedelta`."""

import math
from datetime import timedelta

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""


def seconds_of(duration: Duration, name: str = "timeout") -> float:
    """Return the seconds of the argument `name`. Raises TypeError or ValueError."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(duration).__name__}")
    if math.isnan(duration):
        raise ValueError(f"{name} must be a number of seconds, not nan")
    return float(duration)


def timeout_of(timeout: Duration | None, default: float = math.inf) -> float:
    """Return the seconds of a timeout, or `default` for None."""
    return default if timeout is None else seconds_of(timeout)


def whole_seconds_of(ttl: Duration) -> int:
    """Return a TTL in whole seconds, as servers need it. It is rounded up, so that a lease is never shorter
    than requested."""
    if isinstance(ttl, int):
        return ttl
    if math.isinf(seconds := seconds_of(ttl, "ttl")):
        raise ValueError("ttl must be finite")
    return math.ceil(seconds)


def ttl_of(ttl: Duration) -> int:
    """Like `whole_seconds_of`, but refuses a negative TTL, which a server would silently replace by its
    minimum TTL."""
    if seconds_of(ttl, "ttl") < 0:
        raise ValueError(f"ttl must not be negative, but is {seconds_of(ttl):g} s")
    return whole_seconds_of(ttl)


def key_ttl_of(ttl: Duration) -> int:
    """Like `ttl_of`, but also refuses 0. A key without a TTL is permanent, and a computed TTL that happens to
    be 0 must not be taken for that."""
    if not (seconds := ttl_of(ttl)):
        raise ValueError("ttl must be positive; for a key that never expires, pass None")
    return seconds
