"""Every operation counts once, by method and code, at the server that its client called."""

from collections import Counter

import pytest
import trio

from clientctl import Client
from clientctl.errors import KeyValueError
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from tests.support.http import get
from tests.support.methods import KV, LEASE
from tests.support.nodes.monitoring import samples
from tests.support.nodes.serving import serving
from tests.support.nodes.via import address_of
from tests.support.waiting import BOUND_S, until

READ_ONLY = rpc.TxnRequest(success=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))])


async def calls_at(address):
    """The unary calls for keys and leases, by method and code."""
    return +Counter(
        {
            (it.labels["grpc_method"], it.labels["grpc_code"]): it.value
            for it in await samples(address)
            if it.name == "grpc_server_handled_total"
            and it.labels["grpc_service"] in ("etcdserverpb.KV", "etcdserverpb.Lease")
            and it.labels["grpc_type"] == "unary"
        }
    )


async def timed_at(address, program):
    """The numbers of reads and writes in the latency histograms."""
    values = {it.name: it.value for it in await samples(address)}
    return [values[f"{program}_{kind}_duration_seconds_count"] for kind in ("read", "write")]


@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_the_library_grpc_and_json_count_alike(tmp_path, via):
    async with serving(tmp_path, 1) as members, address_of(members, via) as address:
        async with Client([address], timeout=BOUND_S) as client, connect(address) as channel:
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(client.put, "k", "v")
                    nursery.start_soon(client.get, "k")
            await client.delete("other")
            with pytest.raises(KeyValueError):
                await client.put("k", "v", lease=7)
            with pytest.raises(KeyValueError):
                await client.get("k", revision=99)
            await channel.unary(KV["Put"], rpc.PutRequest(key=b"k"), timeout=BOUND_S)
            await channel.unary(KV["Txn"], READ_ONLY, timeout=BOUND_S)
            await channel.unary(LEASE["LeaseLeases"], rpc.LeaseLeasesRequest(), timeout=BOUND_S)
            with pytest.raises(Status):
                await channel.unary(KV["Put"], rpc.PutRequest(key=b"k", lease=7), timeout=BOUND_S)
            for body in (b'{"key": "aw=="}', b'{"key": "aw==", "lease": 7}'):
                await get(address, "/v3/kv/put", method="POST", body=body)
        assert await calls_at(address) == {
            ("Put", "OK"): 22,
            ("Put", "NotFound"): 3,
            ("Range", "OK"): 20,
            ("Range", "OutOfRange"): 1,
            ("DeleteRange", "OK"): 1,
            ("Txn", "OK"): 1,
            ("LeaseLeases", "OK"): 1,
        }
        node = members.all[0].address
        assert await timed_at(node, "raftd") == [21, 23]
        if via == "proxy":
            assert await timed_at(address, "proxyd") == [21, 23]
            assert await calls_at(node) == {}


@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_redirects_and_a_new_leader_add_no_calls(tmp_path, via):
    async with serving(tmp_path, 3) as members, address_of(members, via) as address:
        followers = await members.followers()
        endpoint = address if via == "proxy" else followers[0].address
        async with Client([endpoint], timeout=BOUND_S) as client:
            await client.put("k", "v")
            (await members.leader()).node.transfer_leadership()
            await until(lambda: any(it.node.is_leader for it in followers))
            await client.put("k", "v")
        counted = Counter()
        for server in {address, *(member.address for member in members.all)}:
            counted += await calls_at(server)
        assert counted == {("Put", "OK"): 2}


async def test_error_counters_exist_before_the_first_error(tmp_path):
    """Otherwise Prometheus would not show a rate for the first failures."""
    async with serving(tmp_path, 1) as members:
        page = (await get(members.all[0].address, "/metrics")).text
    labels = 'grpc_code="Unavailable",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert f"grpc_server_handled_total{{{labels}}} 0\n" in page
