"""No reply has a field twice: protobuf would merge the two, but some decoders keep only the last."""

from clientctl.connection.link import KV, LEASE, MAINTENANCE
from clientctl.requests import delete_request, put_request, range_request, txn_request
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.client.channel import connect
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S


def calls(lease):
    writes = [put_request("a", "1", prev_kv=True), txn_request((), [range_request("k")])]
    return [
        (KV["Put"], put_request("k", "v")),
        (KV["Put"], put_request("k", bytes(1 << 20), prev_kv=True)),
        (KV["Range"], range_request("k")),
        (KV["Range"], range_request("absent")),
        (KV["Range"], range_request("", prefix=True)),
        (KV["Txn"], txn_request((), writes)),
        (KV["Txn"], txn_request((), [range_request("a")])),
        (KV["DeleteRange"], delete_request("k", prev_kv=True)),
        (LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(ID=lease, TTL=600)),
        (LEASE["LeaseTimeToLive"], rpc_pb2.LeaseTimeToLiveRequest(ID=lease)),
        (LEASE["LeaseLeases"], rpc_pb2.LeaseLeasesRequest()),
        (LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=lease)),
        (MAINTENANCE["Status"], rpc_pb2.StatusRequest()),
        (MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest()),
    ]


def check(method, serialized):
    reply = getattr(rpc_pb2, method.output_type.name).FromString(serialized)
    assert 0 not in (reply.header.cluster_id, reply.header.raft_term), method.name
    assert len(serialized) == reply.ByteSize(), method.name


async def test_nodes_and_proxies_send_each_field_once(tmp_path):
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy, connect(proxy) as to_proxy:
        await to_proxy.unary(KV["Put"], put_request("k", "v"), timeout=BOUND_S, wait_for_ready=True)
        for lease, channel in enumerate([to_proxy, *(member.channel for member in members.all)], 1):
            for method, request in calls(lease):
                check(
                    method,
                    await channel.unary(method, request.SerializeToString(), raw=True, timeout=BOUND_S),
                )
