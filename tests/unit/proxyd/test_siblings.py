"""Several proxyd on one machine report as one, and keep their clients spread."""

import socket
from contextlib import AsyncExitStack, closing
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio

from clientctl import Client
from clientctl.tools.doctor.broken_paths import fetch_status_with_paths
from clientctl.tools.doctor.cluster import _silent_sibling_problems
from clientctl.tools.members.cluster_status import fetch_cluster_status
from proxyd.siblings import spreading
from proxyd.siblings.directory import Siblings
from raftd.serving.transport.balancer import Balancer
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.networks import parse_networks
from raftd.shared.transport.client.channel import connect
from tests.support import http
from tests.support.methods import KV, WATCH
from tests.support.nodes.serving import serving
from tests.support.nodes.via import a_server, address_of
from tests.support.processes.nginx import BEHIND_NGINX, running_nginx
from tests.support.waiting import BOUND_S, until

CLIENTS = 6
PUT = rpc.PutRequest(key=b"k")


@pytest.fixture
def directory():
    with TemporaryDirectory() as name:  # pytest's paths are too long for a socket
        yield Path(name)


def sibling(members, directory, *more):
    return address_of(members, "proxy", f"--siblings-dir={directory}", *BEHIND_NGINX, *more)


async def test_top_adds_up_the_siblings_at_a_proxy_and_at_a_node(tmp_path, directory, monkeypatch):
    monkeypatch.setattr("proxyd.services.usage.WINDOW_S", 0.1)
    async with serving(tmp_path, 1) as members, AsyncExitStack() as stack:
        addresses = [await stack.enter_async_context(sibling(members, directory)) for _ in range(2)]
        for address in addresses:
            client = await stack.enter_async_context(Client([address], timeout=BOUND_S))
            await stack.enter_async_context(client.watch("k"))

        async def shows_both(address):
            rows = (await client.top(address)).clients
            return sum(row.watches > 0 for row in rows if row.name.startswith("connection ")) == 2

        for address in (*addresses, members.all[0].address):
            await until(lambda address=address: shows_both(address))


@pytest.mark.slow
async def test_the_cluster_status_has_each_sibling_and_tells_the_hung_from_the_gone(tmp_path, directory):
    with socket.socket(socket.AF_UNIX) as hung, socket.socket(socket.AF_UNIX) as killed:
        killed.bind(f"{directory}/killed:1.sock")
        hung.bind(f"{directory}/hung:1.sock")
        hung.listen()
        async with (
            serving(tmp_path, 1) as members,
            sibling(members, directory) as first,
            sibling(members, directory) as second,
            Client([first]) as client,
        ):

            async def with_sibling():
                found = await fetch_cluster_status(client)
                return any(report.siblings for report in found.proxies.values()) and found

            found = await until(with_sibling)
    assert {f"proxy {first} ({first})", f"proxy {first} ({second})"} <= dict(found.servers()).keys()
    assert [problem.subject for problem in _silent_sibling_problems(found)] == [f"proxy {first} (hung:1)"]


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("order", [1, -1])
async def test_doctor_gets_past_a_hung_sibling_and_does_not_blame_the_network(tmp_path, directory, order):
    async with serving(tmp_path, 1) as members, sibling(members, directory) as healthy:
        with (
            socket.create_server(("127.0.0.1", 0)) as hung,
            running_nginx([healthy, f"127.0.0.1:{hung.getsockname()[1]}"][::order]) as nginx,
        ):
            async with Client([nginx.address]) as client:
                found = await fetch_status_with_paths(client)
    assert (list(found.proxies), found.failures, found.loses_large_messages) == ([nginx.address], {}, [])


async def test_the_directory_must_be_private(directory):
    await trio.Path(directory).chmod(0o755)
    with pytest.raises(ConfigurationError, match="open to other users"):
        await Siblings(directory).serve([])


@pytest.mark.parametrize(
    ("own", "others", "moved"),
    [(20, [0], 10), (2, [0], 1), (1, [0], 0), (105, [95], 0), (0, [20], 0), (9, [], 0), (9000, [0], 128)],
)
def test_clients_move_only_if_a_sibling_has_clearly_fewer(own, others, moved):
    assert spreading.surplus(own, others) == moved


async def stock(address, key):
    """Each kind of client yields after each put. This one also needs its watch to resume."""
    async with connect(address, isolated=True) as channel, channel.stream(WATCH) as watch:
        await watch.send(rpc.WatchRequest(create_request={"key": key}))
        while await watch.receive_all():
            yield await channel.unary(KV["Put"], rpc.PutRequest(key=key))


async def library(address, key):
    async with Client([address], timeout=BOUND_S) as client:
        for version in count(1):
            await client.put(key, "v")
            assert (await client.get(key)).kvs[0].version == version
            yield


async def gateway(address, key):
    while True:
        async with await http.open_stream(address, None) as stream:
            answer = None
            while answer is None or "connection" not in answer.headers:
                answer = await http.ask(stream, address, "/v3/kv/put", method="POST", body=b'{"key":"aw=="}')
                assert answer.status == 200
                yield


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("kind", [stock, library, gateway])
async def test_clients_move_to_a_new_sibling_without_an_error(tmp_path, directory, monkeypatch, kind):
    monkeypatch.setattr(spreading, "ROUND_S", 0.05)
    async with (
        serving(tmp_path, 1) as members,
        sibling(members, directory) as first,
        AsyncExitStack() as stack,
    ):
        second = f"127.0.0.1:{stack.enter_context(closing(PortGuard())).take_free()}"
        nginx = stack.enter_context(running_nginx([first, second]))
        clients = [kind(nginx.address, b"k%d" % number) for number in range(CLIENTS)]
        for client in clients:
            stack.push_async_callback(client.aclose)
            await anext(client)

        async def are_spread():
            for client in clients:
                await anext(client)
            report = (await Siblings(directory).reports())[second]
            return report and report.balanced_connections >= CLIENTS // 3

        async with sibling(members, directory, "--listen-addr", second):
            await until(are_spread)
            await are_spread()


@pytest.mark.needs("nginx")
@pytest.mark.parametrize(
    ("agent", "moves"),
    [
        ("grpc-go/1.59.0", 1),
        ("grpc-python/1.62.0 grpc-c/39.0.0 (linux)", 1),
        ("grpc-python-grpclib/0.4.7", 0),
        ("tonic/0.12.3", 0),
        ("grpc-java-netty/1.60.0", 0),
        ("", 0),
    ],
)
async def test_a_client_moves_only_if_it_is_older_and_would_not_notice(tmp_path, monkeypatch, agent, moves):
    balancer, before = Balancer(parse_networks(BEHIND_NGINX[1])), trio.current_time()
    monkeypatch.setattr("proxyd.server.Balancer", lambda networks: balancer)
    async with a_server(tmp_path, "nginx") as (address, _), connect(address, isolated=True) as channel:
        await channel.unary(KV["Put"], PUT, metadata={"user-agent": agent})
        assert not balancer.hand_back(1, before)
        assert len(balancer.hand_back(1, trio.current_time())) == moves
