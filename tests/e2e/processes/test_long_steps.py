"""With up to a million keys, no request blocks a compiled server's event loop for long.

The summary has the longest steps, which the benchmarks page quotes.
"""

import pytest

from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.process.loop_monitor import STEP_MAX_S
from tests.support import http
from tests.support.large_requests import ALL, READS, fill, in_grpc, watch_deletion, watch_in_json
from tests.support.methods import KV
from tests.support.processes.cluster import running_cluster

pytestmark = pytest.mark.processes

KEYS = 1_000_000
PAGING_STEP_MAX_S = 3 * STEP_MAX_S
"""The default election timeout. It bounds the steps in which the kernel maps or frees the pages of a large
message, because the cost of a page varies fivefold on one virtual machine."""


async def longest_step_s(address):
    metrics = (await http.get(address, "/metrics")).text
    return float(metrics.partition("\nraftd_loop_longest_step_seconds ")[2].split()[0])


@pytest.mark.needs("gcc")
@pytest.mark.timeout(1800)
async def test_no_request_blocks_a_node_or_a_proxy(tmp_path, record_property):
    async with running_cluster(tmp_path, nodes=1) as cluster:
        addresses = [
            cluster.address(server.name) for server in (*cluster.record.nodes, *cluster.record.proxies)
        ]

        async def check(request, bound_s=STEP_MAX_S):
            steps_s = [await longest_step_s(address) for address in addresses]
            record_property("longest step in ms", {f"after {request}": round(1000 * max(steps_s))})
            assert 0 < max(steps_s) <= bound_s, request

        async with cluster.dial(addresses[-1]) as channel:
            await fill(channel, KEYS)
            await check("transactions of new keys")
            for name, read in READS.items():
                await read(channel)
                await check(name)
            request = await watch_deletion(channel)
            await check("watches of a deletion", PAGING_STEP_MAX_S)
            await watch_in_json(channel, request)
            await check("JSON watch of a deletion", PAGING_STEP_MAX_S)


@pytest.mark.needs("gcc")
@pytest.mark.parametrize(
    ("method", "request_", "bound_s"),
    [
        ("Range", rpc.RangeRequest(**ALL), STEP_MAX_S),
        (
            "DeleteRange",
            rpc.DeleteRangeRequest(key=b"k/", range_end=b"k/005", prev_kv=True),
            PAGING_STEP_MAX_S,
        ),
    ],
    ids=["range", "delete with the old values"],
)
async def test_reading_unflushed_rows_does_not_block_a_node(
    tmp_path, record_property, method, request_, bound_s
):
    """These rows are read without any LMDB call, which would release the GIL."""
    async with running_cluster(tmp_path, nodes=1) as cluster:
        address = cluster.address(cluster.record.nodes[0].name)
        async with cluster.dial(address) as channel:
            await fill(channel, 100_000)
            await in_grpc(KV[method], request_)(channel)
        step_s = await longest_step_s(address)
        record_property("longest step in ms", {f"unflushed {method}": round(1000 * step_s)})
        assert 0 < step_s <= bound_s
