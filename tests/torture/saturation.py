"""A load that takes all that the cluster can give, by etcd's Go client (`make build/etcdload`)."""

import json
import shutil
from pathlib import Path

from bench.clusters import process
from bench.clusters.cluster_under_test import ClusterFailed, last_line
from tests.torture.cluster import Cluster

LOAD = ("-op", "mixed", "-clients", "128", "-conns", "8", "-size", "1000", "-keys", "5000")


async def saturate(cluster: Cluster, program: str, seconds: float) -> dict:
    """Load the first proxy for this long, or until cancelled, and return the figures."""
    certificates, log = cluster.folder / "load", cluster.report.folder / "load.log"
    shutil.copytree(Path(cluster.tls.cert).parent, certificates, dirs_exist_ok=True)
    shutil.copy(cluster.tls.cacert, certificates / "ca.crt")
    target = ("-endpoints", cluster.proxies[0].record.client_url, "-certs", str(certificates))
    child = process.start([program, *LOAD, *target, "-seconds", str(seconds)], log)
    try:
        if await process.wait(child):
            raise ClusterFailed(f"the load has failed: {last_line(log)}")
    finally:
        child.kill()
        child.wait()
    return json.loads(log.read_text().splitlines()[-1])
