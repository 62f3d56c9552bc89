"""A load that takes all that the cluster can give, and checks its answers (`make build/etcdload`)."""

import json
import shutil
from pathlib import Path

import trio

from bench.clusters import process
from bench.clusters.cluster_under_test import ClusterFailed, last_line
from tests.e2e.torture.cluster import Cluster

LOAD = ("-op", "checked", "-clients", "128", "-conns", "8", "-size", "1000", "-keys", "5000")


async def saturate(
    cluster: Cluster, program: str, seconds: float, *, task_status=trio.TASK_STATUS_IGNORED
) -> dict:
    """Load the first proxy for this long, report any wrong answers, and return the figures. `task_status`
    gets a function that ends the load early."""
    report = cluster.report
    certificates, log = cluster.folder / "load", report.folder / "load.log"
    shutil.copytree(Path(cluster.tls.cert).parent, certificates, dirs_exist_ok=True)
    shutil.copy(cluster.tls.cacert, certificates / "ca.crt")
    target = ("-endpoints", cluster.proxies[0].record.client_url, "-certs", str(certificates))
    child = process.start([program, *LOAD, *target, "-seconds", str(seconds)], log)
    try:
        task_status.started(child.terminate)
        if await process.wait(child):
            raise ClusterFailed(f"the load has failed: {last_line(log)}")
    finally:
        child.kill()
        child.wait()
    figures = json.loads(log.read_text().splitlines()[-1])
    verdict = figures["checked"]
    report.remarks.append(
        "checked at full load: {reads} reads, {writes} writes and {revisions} watched revisions "
        "({compacted} more were compacted first); {wrong} wrong".format_map(verdict)
    )
    report.say(report.remarks[-1])
    if min(verdict["reads"], verdict["writes"], verdict["revisions"]) <= verdict["compacted"]:
        report.problems.append(f"too little was {report.remarks[-1]}")
    report.problems[:0] = verdict["examples"] or ()  # graver than any wait
    return figures
