"""Determines how much a run can write without raising a NOSPACE alarm."""

from contextlib import suppress

from bench import config
from bench.generator.endpoint_check import NoServer
from bench.generator.keys import key_at
from bench.generator.workload import Workload
from clientctl.client import Client
from clientctl.errors import KeyValueError
from clientctl.tools.members.cluster_status import fetch_cluster_status


async def writes_allowed(workload: Workload) -> int:
    """Return how many of the workload's puts fit into the space that a run may take. Overwriting or deleting
    a key frees nothing until the history is compacted, so each put counts."""
    async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
        headroom_bytes = await _headroom_bytes(client)
    size = len(key_at(0, workload.key_prefix)) + workload.value_size
    cost_bytes = config.SPACE_PER_BYTE * size + config.SPACE_PER_PUT_BYTES
    return max(0, int(config.SPACE_SHARE * headroom_bytes)) // cost_bytes


def check_space(needed: int, allowed: int, remedy: str) -> None:
    """Raise NoServer unless `needed` puts are allowed."""
    if needed > allowed:
        raise NoServer(
            f"the cluster has space for only {allowed:,} puts of this size, and the run needs {needed:,}; "
            f"{remedy}, or compact the cluster's history"
        )


async def _headroom_bytes(client: Client) -> int:
    """Return how much the data of the fullest member can grow."""
    nodes = (await fetch_cluster_status(client, waits_for_down_servers=False)).nodes.values()
    headrooms = [report.node.headroom_bytes for report in nodes if report.HasField("node")]
    if headrooms:
        return min(headrooms)
    # etcd sends no reports, so ask each endpoint for its status.
    for endpoint in client.endpoints:
        if await client.race.is_down(endpoint):
            continue
        with suppress(KeyValueError):
            status = await client.status(endpoint)
            headrooms.append((status.dbSizeQuota or config.ETCD_QUOTA_BYTES) - status.dbSize)
    return min(headrooms, default=config.UNKNOWN_HEADROOM_BYTES)
