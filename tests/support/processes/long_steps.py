"""Sends large requests through a proxy to a node, and reads the longest step of their event loops."""

from tests.support import http
from tests.support.large_requests import READS, fill, watch_deletion, watch_in_json
from tests.support.processes.cluster import running_cluster

KEYS = 1_000_000


async def longest_step_s(address):
    metrics = (await http.get(address, "/metrics")).text
    return float(metrics.partition("\nraftd_loop_longest_step_seconds ")[2].split()[0])


async def longest_steps(directory, keys=KEYS):
    """Return the seconds of the longest step so far, after each kind of request."""
    steps_s = {}
    async with running_cluster(directory, nodes=1) as cluster:
        servers = (*cluster.record.nodes, *cluster.record.proxies)
        addresses = [cluster.address(server.name) for server in servers]

        async def note(request):
            steps_s[request] = max([await longest_step_s(address) for address in addresses])

        async with cluster.dial(addresses[-1]) as channel:
            await fill(channel, keys)
            await note("transactions of new keys")
            for name, read in READS.items():
                await read(channel)
                await note(name)
            request = await watch_deletion(channel)
            await note("watches of a deletion")
            await watch_in_json(channel, request)
            await note("JSON watch of a deletion")
    return steps_s
