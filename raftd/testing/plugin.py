"""The pytest fixtures `etcd` and `etcd_cluster`. pytest discovers them automatically when raftd is
installed."""

from collections.abc import Iterator
from functools import partial

import pytest

from raftd.shared.systems import refuse_on_windows, refuse_without_lmdb
lazy from raftd.testing.cluster import Cluster  # most pytest runs never need it


@pytest.fixture
def etcd() -> Iterator[Cluster]:
    """A fresh etcd v3 server at `etcd.endpoint`; `etcd.client()` returns a client."""
    yield from _running(1)


@pytest.fixture
def etcd_cluster() -> Iterator[Cluster]:
    """A fresh three-node cluster. `etcd_cluster.leader.kill()` stops the leader."""
    yield from _running(3)


def _running(size: int) -> Iterator[Cluster]:
    failure = partial(pytest.fail.Exception, pytrace=False)
    refuse_on_windows("raftd.testing", failure)
    refuse_without_lmdb("raftd.testing", failure)
    with Cluster(size) as cluster:
        yield cluster
