"""The loop over failover trials, which every command uses."""

from collections.abc import Callable, Mapping
from itertools import product
from typing import Protocol

import trio

from bench.trials.trial import Trial


class Target(Protocol):
    """A cluster, a fault of its leader, and a way to write to it. The methods raise ClusterFailed."""

    async def until_ready(self) -> object:
        """Wait until all members are running and follow one leader."""

    async def trial(self, number: int) -> Trial:
        """Wait until ready, fail the leader under load, bring it back, and check every write."""


async def run_trials[Name](
    targets: Mapping[Name, Target],
    count: int,
    on_trial: Callable[[Name, Trial], None],
    *,
    on_start: Callable[[Name, int], None] | None = None,
    stop: trio.Event | None = None,
) -> None:
    """Run `count` trials on each target, in turns. `stop` takes effect between two trials."""
    for number, (name, target) in product(range(1, count + 1), targets.items()):
        if stop is not None and stop.is_set():
            return
        if on_start is not None:
            on_start(name, number)
        for other in targets.values():
            if other is not target:  # the restart of its former leader must not disturb this trial
                await other.until_ready()
        on_trial(name, await target.trial(number))
