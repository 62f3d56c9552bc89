"""Seeds of randomised tests."""

import time
from collections.abc import Iterator
from random import SystemRandom
from typing import Any

import pytest

SEEDS = 1 << 48
"""A campaign draws its first seed below this."""


def seeds(count: int, campaign: int) -> list[Any]:
    """Parameters 0 … `count` - 1 for every run, and up to `campaign` - 1 for `make campaign`."""
    return [*range(count), *(pytest.param(it, marks=pytest.mark.campaign) for it in range(count, campaign))]


def new_seeds(seconds: float) -> Iterator[int]:
    """At least one, and new ones until the time is over."""
    end = time.monotonic() + seconds
    yield SystemRandom().randrange(SEEDS)
    while time.monotonic() < end:
        yield SystemRandom().randrange(SEEDS)
