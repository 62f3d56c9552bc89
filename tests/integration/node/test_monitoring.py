"""The pages that a node serves by HTTP, in a cluster that serves and in one that cannot."""

from pathlib import Path

import pytest
import trio

from raftd.serving.process.metrics import of_traffic
from raftd.serving.process.monitoring import Monitoring
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.client.channel import connect
from tests.support.http import get
from tests.support.methods import KV
from tests.support.metrics_page import unexplained
from tests.support.nodes.monitoring import metrics, pages
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until


async def test_a_serving_node_is_ready_and_counts(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        leader = await members.leader()
        follower = (await members.followers())[0]
        await members.register_sessions()
        async with pages(leader) as address, pages(follower) as of_follower:
            assert (await get(address, "/readyz?verbose")).text == (
                "[+]progress ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]data_corruption ok\n"
                "[+]network_paths ok\n[+]joined ok\n[+]not_standing_aside ok\n[+]not_stopping ok\nok\n"
            )
            assert (await get(of_follower, "/readyz")).status == 200
            await until(
                lambda: all(it.node.tables.applied_index >= leader.node.answered_index for it in members.all)
            )
            assert not unexplained((await get(address, "/metrics")).text)
            before = await metrics(address)
            await leader.put(b"a", b"1")
            await leader.put(b"b", b"2")
            await leader.flush_tables()
            after = await metrics(address)
            grown = {name: after[name] - before[name] for name in before if after[name] != before[name]}
            assert grown["etcd_server_proposals_committed_total"] == 2
            assert grown["etcd_server_proposals_applied_total"] == 2
            assert grown["etcd_debugging_mvcc_keys_total"] == 2
            assert grown["etcd_debugging_mvcc_current_revision"] == 2
            synced = "etcd_disk_wal_fsync_duration_seconds_count"
            with trio.fail_after(BOUND_S):  # the followers are a majority without this node's own sync
                while (await metrics(address))[synced] == before[synced]:
                    await trio.lowlevel.checkpoint()
            assert grown["raftd_reads_total"] == 1
            assert (after["etcd_server_has_leader"], after["etcd_server_is_leader"]) == (1, 1)
            assert after["raftd_raft_role leader"] == 1
            assert after["raftd_data_free_bytes"] > 0
            other = follower.configuration.name
            await until(lambda: leader.node.raft.status().followers[0].match_index > 0)
            assert f"raftd_follower_entries_behind {other}" in after
            assert after[f"raftd_peer_up {other}"] == 1
            seen = await metrics(of_follower)
            assert (seen["etcd_server_has_leader"], seen["etcd_server_is_leader"]) == (1, 0)
            assert (seen["raftd_raft_role leader"], seen["raftd_raft_role follower"]) == (0, 1)


async def test_a_node_without_a_quorum_is_alive_but_not_ready(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        last = (await members.followers())[0]
        async with pages(last) as address:
            for member in members.all:
                if member is not last:
                    member.process.shutdown_requested.set()
                    await member.ended.wait()
            await until(lambda: last.node.soft_state.leader is None)
            assert (await get(address, "/livez")).status == 200
            answer = await get(address, "/readyz")
            assert (answer.status, answer.text.splitlines()[2]) == (
                503,
                "[-]linearizable_read failed: etcdserver: no leader",
            )
            assert (await get(address, "/health?serializable=true")).status == 200
            seen = await metrics(address)
            assert seen["etcd_server_has_leader"] == 0
            assert seen["etcd_server_leader_changes_seen_total"] >= 1
            assert {
                seen[f"raftd_peer_up {it.configuration.name}"] for it in members.all if it is not last
            } == {0}


async def test_a_node_that_is_about_to_stop_is_not_ready(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        async with pages(member) as address:
            member.node.leave()
            assert "[-]not_stopping failed: the node is shutting down" in (await get(address, "/readyz")).text
            assert (await get(address, "/livez")).status == 200


async def test_before_the_cluster_has_formed_a_node_is_alive_but_not_ready(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        async with pages(members.all[0], formed=False) as address:
            assert (await get(address, "/livez")).status == 200
            answer = await get(address, "/readyz")
            assert "[-]linearizable_read failed: the cluster has not formed yet" in answer.text
            assert "etcd_mvcc_db_total_size_in_bytes" in await metrics(address)


async def test_calls_are_counted_as_etcds_dashboards_expect(tmp_path: Path) -> None:
    """Each call that has begun also ends, with its code; bytes of connections that are over still count."""
    put, watch = KV["Put"], rpc_pb2.DESCRIPTOR.services_by_name["Watch"].methods_by_name["Watch"]
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        traffic = member.server.services.metrics.traffic
        async with connect(member.address, isolated=True) as channel:
            await channel.unary(put, rpc_pb2.PutRequest(key=b"k", value=bytes(100_000)), timeout=BOUND_S)
            with pytest.raises(Status):
                await channel.unary(put, rpc_pb2.PutRequest(), timeout=BOUND_S)
            async with channel.stream(watch) as stream:
                create = rpc_pb2.WatchCreateRequest(key=b"k", start_revision=1)
                await stream.send(rpc_pb2.WatchRequest(create_request=create))
                while stream.received_bytes < 100_000:
                    await stream.receive_all()
        await until(lambda: all(calls.started == sum(calls.ended) for _, calls in traffic.methods()))
        families = {it.name: it for it in of_traffic(member.server.admission)}
        labels = {"grpc_service": "etcdserverpb.KV", "grpc_method": "Put", "grpc_type": "unary"}
        counted = {frozenset(it.labels.items()): it.value for it in families["grpc_server_handled"].samples}
        assert counted[frozenset({**labels, "grpc_code": "OK"}.items())] == 1
        assert counted[frozenset({**labels, "grpc_code": "InvalidArgument"}.items())] == 1
        started = {it.labels["grpc_service"]: it for it in families["grpc_server_started"].samples}
        watches = started["etcdserverpb.Watch"]
        assert (watches.value, watches.labels["grpc_type"]) == (1, "bidi_stream")
        received, sent = (
            {
                it.labels["grpc_service"]: it.value
                for it in families[f"grpc_server_msg_{name}"].samples
                if it.value
            }
            for name in ("received", "sent")
        )
        assert [(received[it], sent[it]) for it in ("etcdserverpb.KV", "etcdserverpb.Watch")] == [
            (2, 1),
            (1, 2),
        ]
        assert 100_000 < traffic.received_bytes < 110_000
        assert 100_000 < traffic.sent_bytes < 110_000


@pytest.mark.parametrize(("host", "status"), [("0.0.0.0", b" 200 "), ("127.0.0.1", b" 403 ")])
async def test_a_scraper_may_name_the_machine_unless_the_port_is_only_for_loopback(host, status):
    async with trio.open_nursery() as nursery:
        (address,) = await nursery.start(Monitoring({}, {}, list).serve, [f"http://{host}:0"])
        async with await trio.open_tcp_stream("127.0.0.1", int(address.rpartition(":")[2])) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.1\r\nHost: db1.example.com:2381\r\n\r\n")
            assert status in await stream.receive_some()
        nursery.cancel_scope.cancel()
