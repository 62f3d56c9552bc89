"""Seeds of randomised tests."""

from typing import Any

import pytest


def seeds(count: int, campaign: int) -> list[Any]:
    """Parameters 0 … `count` - 1 for every run, and up to `campaign` - 1 for `make campaign`."""
    return [*range(count), *(pytest.param(it, marks=pytest.mark.campaign) for it in range(count, campaign))]
