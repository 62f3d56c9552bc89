"""A whole proxyd on the real transport and the real clock, in front of fake nodes that really listen."""

import pytest
import trio

from raftd.serving.transport.listener import AddressInUse
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import health_pb2, session_pb2
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse, StatusRequest
from raftd.shared.session.codec import encode_request
from raftd.shared.session.messages import Batch, Command, Kind
from raftd.shared.transport.client.channel import Channel, connect
from tests.support.http import get
from tests.support.methods import KV, MAINTENANCE
from tests.support.metrics_page import unexplained
from tests.support.session_messages import answered
from tests.support.waiting import BOUND_S, until
from tests.unit.proxyd.running_proxy import RunningProxy, cluster_and_proxy

CHECK = health_pb2.DESCRIPTOR.services_by_name["Health"].methods_by_name["Check"]
STREAM = session_pb2.DESCRIPTOR.services_by_name["Session"].methods_by_name["Stream"]


async def put(channel: Channel, key: bytes) -> PutResponse:
    reply = await channel.unary(KV["Put"], PutRequest(key=key), timeout=BOUND_S)
    assert isinstance(reply, PutResponse)
    return reply


async def test_writes_reads_and_a_new_leader() -> None:
    async with cluster_and_proxy() as (cluster, proxy), connect(proxy.address) as channel:
        assert (await put(channel, b"k")).header.member_id == 1
        for _ in range(20):
            reply = await channel.unary(KV["Range"], RangeRequest(key=b"k"), timeout=BOUND_S)
            assert isinstance(reply, RangeResponse)
            assert reply.header.member_id in (2, 3)
        cluster.elect(2, term=2)
        await until(lambda: [entry for entry in proxy.log if entry.get("leader") == "n2"])
        assert (await put(channel, b"k")).header.member_id == 2
        assert len(cluster.executed) == 2


async def test_readiness_and_metrics_over_http() -> None:
    async with cluster_and_proxy() as (cluster, proxy), connect(proxy.address) as channel:
        await put(channel, b"k")
        await channel.unary(KV["Range"], RangeRequest(key=b"k"), timeout=BOUND_S)
        address = proxy.monitoring_address
        assert (await get(address, "/livez?verbose")).text == "[+]progress ok\nok\n"
        assert (await get(address, "/readyz?verbose")).text == (
            "[+]progress ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]network_paths ok\n"
            "[+]not_stopping ok\nok\n"
        )
        text = (await get(address, "/metrics")).text
        for line in (
            "proxyd_has_leader 1.0",
            "proxyd_writes_total 1.0",
            'proxyd_node_healthy{node="n2"} 1.0',
        ):
            assert line in text.splitlines()
        assert not unexplained(text)
        cluster.elect(0, term=2)
        await until(lambda: [entry for entry in proxy.log if entry["event"] == "no leader"])
        assert (await get(address, "/livez")).status == 200
        answer = await get(address, "/readyz")
        assert (answer.status, answer.text.splitlines()[2]) == (
            503,
            "[-]linearizable_read failed: etcdserver: no leader",
        )
        assert "proxyd_has_leader 0.0" in (await get(address, "/metrics")).text


async def test_a_relayed_session_stream() -> None:
    async with cluster_and_proxy() as (_, proxy), connect(proxy.address) as channel:
        async with channel.stream(STREAM) as stream:
            register = Command(sequence=1, kind=Kind.REGISTER)
            await stream.send(encode_request(batches=[Batch.of(0, 0, [register])]))
            with trio.fail_after(BOUND_S):
                (reply,) = await stream.receive_all()
            assert answered(reply).results[0].code == errors.OK


async def test_a_proxyd_is_no_endpoint_of_a_proxyd() -> None:
    """Hazard 88: it is named in the log, serves nothing, and no request goes in circles."""
    async with cluster_and_proxy() as (cluster, proxy):
        second = RunningProxy(cluster.nursery, proxy.log)
        await second.start([proxy.address])
        await until(lambda: [entry for entry in proxy.log if entry["event"] == "endpoint refused"])
        (entry,) = [entry for entry in proxy.log if entry["event"] == "endpoint refused"]
        assert entry["address"] == proxy.address
        assert entry["reason"] == "a proxyd cannot be an endpoint of a proxyd"
        async with connect(second.address) as channel:
            health = await channel.unary(CHECK, health_pb2.HealthCheckRequest(), timeout=BOUND_S)
            assert health.status == health_pb2.HealthCheckResponse.NOT_SERVING
            with pytest.raises(Status) as raised:
                await channel.unary(MAINTENANCE["Status"], StatusRequest(), timeout=BOUND_S)
            assert raised.value.code == errors.FAILED_PRECONDITION
            assert f"{proxy.address}: a proxyd cannot be an endpoint of a proxyd" in raised.value.text


async def test_stopping_finishes_what_is_in_flight() -> None:
    async with cluster_and_proxy() as (cluster, proxy), connect(proxy.address) as channel:
        await put(channel, b"first")
        cluster.nodes[1].forgets_replies = True
        replies: list[PutResponse] = []

        async def put_and_keep() -> None:
            replies.append(await put(channel, b"k"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(put_and_keep)
            await until(lambda: len(cluster.executed) == 2)
            # Unanswered when the stop is asked for; only then another leader comes that answers.
            proxy.daemon.shutdown_requested.set()
            cluster.elect(2, term=2)
        await until(proxy.ended.is_set)
        assert proxy.status == 0
        assert len(replies) == 1


async def test_an_address_in_use_is_reported_in_one_line() -> None:
    async with cluster_and_proxy() as (cluster, proxy):
        second = RunningProxy(cluster.nursery, proxy.log)
        with pytest.raises(ExceptionGroup) as raised:
            await second.start(cluster.addresses, listen=proxy.address)
        assert raised.group_contains(AddressInUse)
