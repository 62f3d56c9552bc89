"""Details of etcd's servers that its clients and tools rely on."""

import pytest
import trio

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.metadata import CLIENT_API_VERSION
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.client.channel import connect
from tests.support.http import get
from tests.support.methods import KV, MAINTENANCE, WATCH
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S

GO_CLIENT = {CLIENT_API_VERSION: "3.5"}


async def first_events(channel, metadata, **options):
    """Return the number of events in the first response, with its fragments joined."""
    create = rpc_pb2.WatchCreateRequest(key=b"key", start_revision=1, **options)
    events = 0
    async with channel.stream(WATCH, metadata=metadata) as stream:
        await stream.send(rpc_pb2.WatchRequest(create_request=create))
        while True:
            for response in await stream.receive_all():
                events += len(response.events)
                if events and not response.fragment:
                    return events


async def test_the_go_client_gets_the_history_in_one_response_and_others_small_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("proxyd.config.WATCH_RECENT_REVISIONS", 0)  # or a shared watch delivers them
    async with serving(tmp_path, 1) as members, proxy_of(members) as proxy, connect(proxy) as proxied:
        (member,) = members.all
        for _ in range(6):
            await member.put(b"key", bytes(MIB))
        with trio.fail_after(BOUND_S):
            for channel in (member.channel, proxied):
                assert await first_events(channel, GO_CLIENT) == 6
                assert await first_events(channel, GO_CLIENT, fragment=True) == 6
                assert await first_events(channel, None) == 1


async def test_the_compacted_revision_has_a_hash_and_a_known_one_stays(tmp_path):
    async with serving(tmp_path, 1) as members:
        (member,) = members.all

        async def hash_at(revision):
            return await member.call(MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest(revision=revision))

        for number in range(5):
            await member.put(b"key", b"%d" % number)
        before = await hash_at(3)
        for revision in (3, 5):
            await member.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=revision))
            assert await hash_at(3) == before
        assert (await hash_at(5)).compact_revision == 5
        with pytest.raises(Status, match=errors.COMPACTED.text):
            await hash_at(4)


async def test_a_request_just_above_a_capped_limit_gets_etcds_error(tmp_path):
    async with serving(tmp_path, 1, max_request_bytes=10 * MIB) as members:
        with pytest.raises(Status, match=errors.REQUEST_TOO_LARGE.text):
            await members.all[0].put(b"key", bytes(10 * MIB + 5))


async def test_the_metrics_of_etcds_dashboards_are_written_as_by_etcd(tmp_path):
    async with serving(tmp_path, 2) as members:
        leader, (follower,) = await members.leader(), await members.followers()
        await leader.put(b"key", bytes(10_000), metadata=GO_CLIENT)
        await leader.get(b"key", metadata={CLIENT_API_VERSION: "anything"})
        for path in ("/health", "/livez", "/livez?exclude=progress"):
            assert (await get(leader.address, path)).status == 200
        lines = (await get(leader.address, "/metrics")).text.splitlines()
        found = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
        own, peer = (f'"{member.node.raft.node_id:x}"' for member in (leader, follower))
        assert int(found[f"etcd_network_peer_sent_bytes_total{{To={peer}}}"]) > 10_000
        assert 0 < int(found[f"etcd_network_peer_received_bytes_total{{From={peer}}}"]) < 10_000
        assert int(found[f"etcd_network_peer_round_trip_time_seconds_count{{To={peer}}}"]) > 0
        expected = {
            "etcd_server_has_leader": "1",
            "etcd_server_is_learner": "0",
            "etcd_server_health_success": "1",
            "etcd_server_health_failures": "0",
            'etcd_cluster_version{cluster_version="3.6"}': "1",
            'etcd_server_healthchecks_total{name="progress",status="success",type="livez"}': "1",
            'etcd_server_healthchecks_total{name="serializable_read",status="success",type="livez"}': "2",
            'etcd_server_client_requests_total{client_api_version="3.5",type="unary"}': "1",
            'etcd_server_client_requests_total{client_api_version="unknown",type="unary"}': "1",
            f"etcd_network_active_peers{{Local={own},Remote={peer}}}": "1",
            "etcd_network_snapshot_send_inflights_total": "0",
        }
        assert {name: found.get(name) for name in expected} == expected
