"""Makes each sync of a cluster's nodes take longer, as on a cloud's network volume, without root."""

import platform
import sys
from collections.abc import Mapping, Sequence

from bench.clusters import sync_delay
from bench.clusters.cluster_under_test import ClusterFailed
from bench.clusters.records import ClusterRecord


def delaying_prefixes(cluster: ClusterRecord, delay_ms: float) -> Mapping[str, Sequence[str]]:
    """Return the wrapper command of each node, for `booted`. Raises ClusterFailed."""
    prefix = delaying_prefix(delay_ms)
    return {node.name: prefix for node in cluster.nodes} if prefix else {}


def delaying_prefix(delay_ms: float) -> Sequence[str]:
    """Return the words to put before a server's command; none without a delay. Raises ClusterFailed."""
    if not delay_ms:
        return ()
    if platform.machine() not in sync_delay.SYSTEM_CALLS:
        raise ClusterFailed(f"--sync-delay works only on {' and '.join(sync_delay.SYSTEM_CALLS)} processors")
    return sys.executable, "-I", "-S", sync_delay.__file__, str(delay_ms)
