"""The recipes are tested at a raftd and at an etcd."""

import pytest

from clientctl import Client
from clientctl.config import LeaseLimits
from tests.support.waiting import BOUND_S


@pytest.fixture
def cluster(either):
    return either


@pytest.fixture
async def on_trio(either):
    limits = LeaseLimits(renewal_pause_min_s=0.001, release_timeout_s=BOUND_S)
    async with Client(either.endpoints, timeout=BOUND_S, lease_limits=limits) as client:
        yield client
