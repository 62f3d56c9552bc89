"""The temporary cluster of `raftd-bench measure --local`, and the faults that are caused in it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from bench.clusters.booting import booted
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.layout import open_layout, plan
from bench.clusters.process import how_it_ended
from bench.clusters.scratch import own_directory
from bench.config import OBSERVATION_POLL_S
from bench.live.leaders import Leader
from bench.signals import at_signal
from bench.trials.faults import SIGNAL_FAULTS
from raftd.shared.ports import PortGuard

_NODES: Final = 3
_PROXIES: Final = 1


@dataclass(slots=True)
class LocalOperator:
    """Fails the leader of `cluster` with a signal, and brings it back."""

    cluster: ClusterUnderTest
    _nursery: trio.Nursery
    _fault: str = ""

    def fail(self, leader: Leader, fault: str) -> None:
        self._fault = fault
        SIGNAL_FAULTS[fault].inject(self.cluster, leader.name)

    def heal(self, leader: Leader) -> None:
        self._nursery.start_soon(self._heal, self._fault, leader.name)

    async def _heal(self, fault: str, name: str) -> None:
        await SIGNAL_FAULTS[fault].heal(self.cluster, name)
        self._fault = ""

    async def report_crashes(self) -> None:
        """Raise ClusterFailed when a server exits by itself. The others might hide that from the clients."""
        while True:
            await trio.sleep(OBSERVATION_POLL_S)
            for name, child in self.cluster.children.items():
                if not self._fault and (status := child.poll()) is not None:
                    raise ClusterFailed(f"{name} {how_it_ended(status)}")


@asynccontextmanager
async def local_cluster(base: Path, *, tls: bool) -> AsyncIterator[LocalOperator]:
    """Run three nodes and a proxy in a new directory below `base`. Raises ClusterFailed."""
    # A signal during the start is remembered. It ends the measurement, after which all is cleaned up.
    with at_signal(lambda: None), own_directory(base, "measure") as made, closing(PortGuard()) as guard:
        planned = plan(made, open_layout(made, _NODES, _PROXIES, guard, tls=tls))
        async with booted(planned) as cluster, trio.open_nursery() as nursery:
            operator = LocalOperator(cluster, nursery)
            nursery.start_soon(operator.report_crashes)
            yield operator
            nursery.cancel_scope.cancel()
