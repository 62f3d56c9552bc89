"""The time that tests have skipped with `raftd.testing.Cluster.advance_clock`. The schedules of this process
add it to the wall clock. Any thread may call these functions."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

import trio

by_cluster: dict[int, timedelta] = {}
"""The skipped time of each cluster id. It is empty outside of tests."""
_sleepers: dict[trio.CancelScope, trio.lowlevel.TrioToken] = {}


def of(cluster_id: int) -> timedelta:
    """Return the time that has been skipped in a cluster."""
    return by_cluster.get(cluster_id, timedelta())


def skip(cluster_id: int, seconds: float) -> None:
    """Skip more time in a cluster, and wake all sleepers so that they read the clock again."""
    by_cluster[cluster_id] = of(cluster_id) + timedelta(seconds=seconds)
    for scope, token in _sleepers.copy().items():
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(scope.cancel)


@contextmanager
def until_a_skip() -> Iterator[None]:
    """Cancel the block when time is skipped."""
    with trio.CancelScope() as scope:
        _sleepers[scope] = trio.lowlevel.current_trio_token()
        try:
            yield
        finally:
            del _sleepers[scope]
