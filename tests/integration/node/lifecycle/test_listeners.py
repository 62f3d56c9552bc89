"""A node listens where etcd's flags tell it to."""

import itertools
import socket
import ssl
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from clientctl import Client
from clientctl.tls import Tls
from raftd.lifecycle import startup
from raftd.serving.transport import grpc_server
from raftd.serving.transport.listener import listen
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.shared.transport.client.channel import connect
from tests.support.http import ask, get, open_stream
from tests.support.methods import KV, WATCH
from tests.support.nodes.options import configured
from tests.support.nodes.serving import Process
from tests.support.tls.certificates import CALLING, SERVING
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S


@pytest.fixture
def addresses():
    ports = PortGuard()
    yield [f"127.0.0.1:{ports.take_free()}" for _ in range(3)]
    ports.close()


@asynccontextmanager
async def lone_node(directory, *flags):
    process = Process()
    configuration = configured(
        f"--data-dir={directory}/data", "--listen-peer-urls=http://127.0.0.1:0", *flags
    )
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(startup.run, configuration, process)
            await process.is_ready.wait()
            yield
            process.shutdown_requested.set()


async def test_a_lone_member_may_advertise_port_zero(tmp_path, monkeypatch):
    """Kubernetes' integration tests start etcd like this."""
    monkeypatch.chdir(tmp_path)
    flags = ("--listen-client-urls=unix://socket", "--advertise-client-urls=http://127.0.0.1:0")
    async with lone_node(tmp_path, *flags), Client(["unix://socket"], timeout=BOUND_S) as client:
        assert (await client.put("k", "v")).header.revision == 2


async def test_a_unix_socket_serves_more_connections_than_there_are_ports(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(grpc_server, "itertools", SimpleNamespace(count=lambda _: itertools.count(65_536)))
    flags = ("--listen-client-urls=unix://socket", "--advertise-client-urls=http://127.0.0.1:0")
    async with lone_node(tmp_path, *flags), Client(["unix://socket"], timeout=BOUND_S) as client:
        await client.put("k", "v")
        async with await trio.open_unix_socket("socket") as stream:
            await stream.send_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")


def test_metrics_may_be_served_to_other_machines():
    assert configured("--listen-metrics-urls=http://0.0.0.0:2381").listen_metrics_urls


async def test_only_https_metrics_need_a_client_certificate(tmp_path, addresses):
    clients, plain, secure = addresses
    ca = EtcdCa(tmp_path / "pki", TOOLS["cfssl"])
    ca.issue("any", {"CN": "any"}, hosts=["127.0.0.1"], purposes=(SERVING, CALLING))
    certificate, key = ca.directory / "any.crt", ca.directory / "any.key"
    async with lone_node(
        tmp_path,
        *(f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={ca.path}"),
        f"--listen-client-urls=https://{clients}",
        f"--listen-metrics-urls=http://{plain},https://{secure}",
    ):
        assert (await get(plain, "/livez")).status == 200
        tls = ssl.create_default_context(cafile=ca.path)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        with pytest.raises(trio.BrokenResourceError):
            await get(secure, "/metrics", tls=tls)
        tls.load_cert_chain(certificate, key)
        assert "etcd_server_has_leader" in (await get(secure, "/metrics", tls=tls)).text


async def test_http_may_have_an_address_of_its_own(tmp_path, addresses):
    clients, http, _ = addresses
    async with lone_node(
        tmp_path, f"--listen-client-urls=http://{clients}", f"--listen-client-http-urls=http://{http}"
    ):
        listed = await get(http, "/v3/cluster/member/list", method="POST", body=b"{}")
        assert (clients in listed.text, http in listed.text) == (True, False)


async def test_calls_beyond_max_concurrent_streams_wait(tmp_path, addresses):
    address, answered = addresses[0], []

    async def by_grpc():
        answered.append(await channel.unary(KV["Range"], rpc_pb2.RangeRequest(key=b"k"), timeout=BOUND_S))

    async def by_json():
        answered.append(await get(address, "/v3/kv/range", method="POST", body=b'{"key":"aw=="}'))

    async with (
        lone_node(tmp_path, f"--listen-client-urls=http://{address}", "--max-concurrent-streams=1"),
        connect(address) as channel,
        trio.open_nursery() as nursery,
    ):
        async with channel.stream(WATCH) as watch, await open_stream(address, None) as http:
            await watch.send(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k")))
            await watch.receive_all()
            create = b'{"create_request":{"key":"aw=="}}'
            await ask(
                http, address, "/v3/watch", method="POST", body=create, enough=lambda text: "created" in text
            )
            nursery.start_soon(by_grpc)
            nursery.start_soon(by_json)
            async with Client([address], timeout=BOUND_S) as other:  # its connection has a limit of its own
                await other.status(address)
            assert (await get(address, "/health")).status == 200
            assert not answered
    assert len(answered) == 2


async def test_plaintext_on_loopback_is_served_beside_tls(tmp_path, addresses):
    secure, plain, _ = addresses
    ca = EtcdCa(tmp_path / "pki", TOOLS["cfssl"])
    ca.issue("any", {"CN": "any"}, hosts=["127.0.0.1"], purposes=(SERVING, CALLING))
    certificate, key = ca.directory / "any.crt", ca.directory / "any.key"
    async with (
        lone_node(
            tmp_path,
            *(f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={ca.path}"),
            f"--listen-client-urls=http://{plain},https://{secure}",
        ),
        Client([plain], timeout=BOUND_S) as local,
        Client([secure], timeout=BOUND_S, tls=Tls(ca.path, certificate, key)) as remote,
    ):
        await local.put("k", "v")
        assert (await remote.get("k")).kvs[0].value == b"v"
        assert (await local.member_list()).members[0].clientURLs == [f"https://{secure}"]
        assert (await get(secure, "/version")).status == 400


@pytest.mark.parametrize("absent", [[], ["192.0.2.1"], ["192.0.2.1", "127.0.0.1"]])
async def test_a_name_is_served_on_the_addresses_that_the_machine_has(monkeypatch, absent):
    """/etc/hosts may list ::1 where IPv6 is off, and an address twice."""

    async def resolve(host, port, **_):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in (*absent, "127.0.0.1")]

    monkeypatch.setattr(trio.socket, "getaddrinfo", resolve)
    (listener,) = await listen("localhost:0")
    listener.close()


async def test_json_calls_are_counted_with_those_of_grpc(tmp_path, addresses):
    clients, metrics, _ = addresses
    urls = (f"--listen-client-urls=http://{clients}", f"--listen-metrics-urls=http://{metrics}")
    async with lone_node(tmp_path, *urls):
        for body in (b'{"key": "aw==", "value": "dg=="}', b'{"value": "dg=="}'):
            await get(clients, "/v3/kv/put", method="POST", body=body)
        served = (await get(metrics, "/metrics")).text.splitlines()

    def value(name, *labels):
        (line,) = (line for line in served if line.startswith(name) and all(it in line for it in labels))
        return float(line.split()[-1])

    assert value("grpc_server_started_total", '"Put"') == 2
    assert value("grpc_server_handled_total", '"Put"', '"OK"') == 1
    assert value("grpc_server_handled_total", '"Put"', '"InvalidArgument"') == 1
    assert value("etcd_network_client_grpc_received_bytes_total") == 9
    assert value("etcd_network_client_grpc_sent_bytes_total") > 0
