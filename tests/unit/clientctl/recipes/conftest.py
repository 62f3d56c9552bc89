"""The recipes are tested at a raftd and at an etcd."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from clientctl import Client
from clientctl.config import LeaseLimits
from clientctl.recipes.queue import dispatcher as job_dispatcher
from tests.support.waiting import BOUND_S


@pytest.fixture
def cluster(either):
    return either


@pytest.fixture
async def on_trio(either):
    limits = LeaseLimits(renewal_pause_min_s=0.001, release_timeout_s=BOUND_S)
    async with Client(either.endpoints, timeout=BOUND_S, lease_limits=limits) as client:
        yield client


@pytest.fixture
def clock(monkeypatch):
    """The time by which jobs are due. It stands still."""
    clock = SimpleNamespace(now=datetime(2030, 1, 1, tzinfo=UTC))
    monkeypatch.setattr(job_dispatcher, "now", lambda: clock.now)
    return clock
