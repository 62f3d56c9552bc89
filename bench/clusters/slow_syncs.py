"""Makes each sync of a cluster's nodes take longer, as on a cloud's network volume, without root."""

import shutil
from collections.abc import Mapping, Sequence

from bench.clusters.cluster_under_test import ClusterFailed
from bench.clusters.records import ClusterRecord

_SYNCS = "fdatasync,fsync"


def delaying_prefixes(cluster: ClusterRecord, delay_ms: float) -> Mapping[str, Sequence[str]]:
    """Return the wrapper command of each node, for `booted`. Raises ClusterFailed."""
    if not delay_ms:
        return {}
    if not (program := shutil.which("strace")):
        raise ClusterFailed("--sync-delay needs strace: sudo apt-get install strace")
    # With -D the node keeps its pid, and with --seccomp-bpf its other system calls run at full speed.
    strace = (
        *(program, "-D", "-f", "-qq", "--seccomp-bpf", "-e", "signal=none", "-e", "status=none"),
        *("-e", f"trace={_SYNCS}", "-e", f"inject={_SYNCS}:delay_enter={round(1000 * delay_ms)}"),
    )
    return {node.name: strace for node in cluster.nodes}
