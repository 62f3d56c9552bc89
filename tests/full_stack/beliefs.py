"""No two clients ever believe that they hold one lock, lead one election or have one job, and no more than
its limit believe that they hold a semaphore.

A client believes that while its block runs, or, without a block, until `lost` is true. A belief that has
ended never returns, so it is enough to ask the earlier holders whenever a new one begins.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.full_stack.cluster import Cluster

CUT_OFF_HOLDER = """
0.000 {holder} holds the lock {way} for 4 s
0.300 clientctl-at-n2 waits for the lock for 4 s
{cut_at} nodes is cut off from {holder} for 3.5 s
{cut_at} proxies is cut off from {holder} for 3.5 s
"""
"""A plot in which a lease expires while its holder is busy and a rival waits."""
CHOICES = {
    "holder": ("clientctl-at-p1", "clientctl-at-n1"),
    "cut_at": (0.2, 0.5, 0.67, 0.68, 0.8),
}
"""The holder renews at about 0.67 s."""


class Belief(NamedTuple):
    client: str
    name: bytes
    since: float
    lasts: Callable[[], bool]


class Beliefs:
    def __init__(self) -> None:
        self._beliefs: list[Belief] = []

    @contextmanager
    def held(
        self,
        cluster: Cluster,
        client: str,
        name: bytes,
        lasts: Callable[[], bool] = lambda: True,
        limit: int = 1,
    ) -> Iterator[None]:
        """The client believes that it holds `name` while the block runs and `lasts` returns True."""
        story, belief = cluster.story, Belief(client, name, cluster.story.now, lasts)
        # A jump of cluster time or a restore ends leases early, which no holder can know.
        if lasts() and not (cluster.history.jumps or cluster.is_recovering):
            others = [other for other in self._beliefs if other.name == name and other.lasts()]
            for other in others[limit - 1 :]:
                story.fail(
                    "two clients believe that they hold one lock"
                    if limit == 1
                    else "a semaphore has too many holders",
                    f"{name.decode()}: {other.client} since {other.since:.3f}, and now {client}",
                )
        self._beliefs.append(belief)
        try:
            yield
        finally:
            self._beliefs.remove(belief)
