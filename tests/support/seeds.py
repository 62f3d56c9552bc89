"""Seeds of randomised tests."""

from typing import Any

import pytest

SEEDS = 1 << 48
"""A campaign draws its first seed below this."""


def seeds(count: int, campaign: int) -> list[Any]:
    """Parameters 0 … `count` - 1 for every run, and up to `campaign` - 1 for `make campaign`."""
    return [*range(count), *(pytest.param(it, marks=pytest.mark.campaign) for it in range(count, campaign))]
