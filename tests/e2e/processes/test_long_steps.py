"""With up to a million keys, no request blocks a compiled server's event loop for an election timeout.

`make figures` publishes how long the steps are.
"""

import pytest

from raftd.serving.process.loop_monitor import STEP_MAX_S
from raftd.shared.pb import rpc_pb2 as rpc
from tests.support.large_requests import ALL, fill, in_grpc
from tests.support.methods import KV
from tests.support.processes.cluster import running_cluster
from tests.support.processes.long_steps import longest_step_s, longest_steps

pytestmark = pytest.mark.processes

BOUND_S = 3 * STEP_MAX_S
"""The default election timeout. A tighter bound would fail now and then: in the longest steps the kernel maps
or frees pages, whose cost varies fivefold on one virtual machine."""


@pytest.mark.needs("gcc")
@pytest.mark.timeout(1800)
async def test_no_request_blocks_a_node_or_a_proxy(tmp_path, record_property):
    for request, step_s in (await longest_steps(tmp_path)).items():
        record_property("longest step in ms", {f"after {request}": round(1000 * step_s)})
        assert 0 < step_s <= BOUND_S, request


@pytest.mark.needs("gcc")
@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("Range", rpc.RangeRequest(**ALL)),
        ("DeleteRange", rpc.DeleteRangeRequest(key=b"k/", range_end=b"k/005", prev_kv=True)),
    ],
    ids=["range", "delete with the old values"],
)
async def test_reading_unflushed_rows_does_not_block_a_node(tmp_path, record_property, method, request_):
    """These rows are read without any LMDB call, which would release the GIL."""
    async with running_cluster(tmp_path, nodes=1) as cluster:
        address = cluster.address(cluster.record.nodes[0].name)
        async with cluster.dial(address) as channel:
            await fill(channel, 100_000)
            await in_grpc(KV[method], request_)(channel)
        step_s = await longest_step_s(address)
        record_property("longest step in ms", {f"unflushed {method}": round(1000 * step_s)})
        assert 0 < step_s <= BOUND_S
