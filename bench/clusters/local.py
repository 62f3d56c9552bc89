"""Runs a cluster of raftd or etcd on this machine's loopback addresses, for the duration of a block."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

from bench.clusters import etcd
from bench.clusters.booting import booted
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.layout import LayoutRefused, open_layout, plan
from bench.clusters.records import ClusterRecord
from bench.clusters.sites import relay_ports, spread
from bench.clusters.slow_syncs import delaying_prefixes
from raftd.shared.ports import PortBusy, PortGuard


@asynccontextmanager
async def local_cluster(
    directory: Path,
    nodes: int | None = None,
    proxies: int | None = None,
    *,
    tls: bool | None = None,
    round_trip_ms: float | None = None,
    sync_delay_ms: float = 0,
    adapt: Callable[[ClusterRecord], ClusterRecord] | None = None,
) -> AsyncIterator[ClusterUnderTest]:
    """Run the cluster in `directory`, by default three nodes and a proxy; see `open_layout`. `adapt` may
    change its command lines. Raises ClusterFailed."""
    with closing(PortGuard()) as guard:
        try:
            layout = open_layout(directory, nodes, proxies, guard, tls=tls, round_trip_ms=round_trip_ms)
        except (LayoutRefused, PortBusy) as error:
            raise ClusterFailed(str(error)) from None
        planned = plan(directory, layout)
        if adapt is not None:
            planned = adapt(planned)
        async with booted(planned, delaying_prefixes(planned, sync_delay_ms)) as cluster:
            yield cluster


@asynccontextmanager
async def local_etcd(
    program: str,
    directory: Path,
    flags: Sequence[str],
    *,
    certificates: Path | None = None,
    round_trip_ms: float | None = None,
    sync_delay_ms: float = 0,
) -> AsyncIterator[ClusterUnderTest]:
    """Run three members of etcd. For TLS, `certificates` is the directory of a `local_cluster` that uses it.
    Raises ClusterFailed."""
    with closing(PortGuard()) as guard:
        planned = etcd.plan(program, directory, flags, guard, certificates)
        if round_trip_ms:
            planned = spread(planned, round_trip_ms, relay_ports(etcd.NODES, guard))
        async with booted(planned, delaying_prefixes(planned, sync_delay_ms)) as cluster:
            yield cluster
