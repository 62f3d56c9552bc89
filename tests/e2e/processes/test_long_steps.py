"""With up to a million keys, no request blocks a compiled server's event loop beyond the bound."""

import pytest

from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.process.loop_monitor import STEP_MAX_S
from tests.support import http
from tests.support.large_requests import ALL, READS, fill, in_grpc, watch_deletion, watch_in_json
from tests.support.methods import KV
from tests.support.processes.cluster import running_cluster

pytestmark = pytest.mark.processes

KEYS = 1_000_000


async def longest_step_s(address):
    metrics = (await http.get(address, "/metrics")).text
    return float(metrics.partition("\nraftd_loop_longest_step_seconds ")[2].split()[0])


@pytest.mark.needs("gcc")
@pytest.mark.timeout(1800)
async def test_no_request_blocks_a_node_or_a_proxy(tmp_path):
    async with running_cluster(tmp_path, nodes=1) as cluster:
        addresses = [
            cluster.address(server.name) for server in (*cluster.record.nodes, *cluster.record.proxies)
        ]

        async def check(request):
            steps_s = [await longest_step_s(address) for address in addresses]
            assert 0 < max(steps_s) <= STEP_MAX_S, request

        async with cluster.dial(addresses[-1]) as channel:
            await fill(channel, KEYS)
            await check("transactions of new keys")
            for name, read in READS.items():
                await read(channel)
                await check(name)
            request = await watch_deletion(channel)
            await check("watches of a deletion")
            await watch_in_json(channel, request)
            await check("JSON watch of a deletion")


@pytest.mark.needs("gcc")
@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("Range", rpc.RangeRequest(**ALL)),
        ("DeleteRange", rpc.DeleteRangeRequest(key=b"k/", range_end=b"k/005", prev_kv=True)),
    ],
    ids=["range", "delete with the old values"],
)
async def test_reading_unflushed_rows_does_not_block_a_node(tmp_path, method, request_):
    """These rows are read without any LMDB call, which would release the GIL."""
    async with running_cluster(tmp_path, nodes=1) as cluster:
        address = cluster.address(cluster.record.nodes[0].name)
        async with cluster.dial(address) as channel:
            await fill(channel, 100_000)
            await in_grpc(KV[method], request_)(channel)
        assert 0 < await longest_step_s(address) <= STEP_MAX_S
