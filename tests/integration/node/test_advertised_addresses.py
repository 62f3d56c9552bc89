"""Members advertise an address that leads elsewhere: to another cluster, to one member, or to a balancer."""

import random
import socket
from contextlib import asynccontextmanager, suppress
from itertools import chain, cycle, repeat
from types import SimpleNamespace

import pytest
import trio

from clientctl.client import Client
from clientctl.connection import link as links
from clientctl.connection.advertised import dial_endpoint, urls_to_cluster
from clientctl.main import run
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import ClusterStatus
from raftd.shared.discovery.server_check import WrongCluster
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.table_pb2 import ServerReport, TableMember, TableUpdate
from raftd.testing import Cluster
from tests.support.methods import KV
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until


class Forwarder:
    """Passes each connection on to the next of `targets`, and records what each target is sent."""

    def __init__(self):
        self.address = ""
        self.targets = iter(())
        self.sent = {}
        self._connections = []

    def cut(self):
        for scope in self._connections:
            scope.cancel()

    async def serve(self, near):
        target = next(self.targets)
        host, _, port = target.rpartition(":")

        async def copy(source, sink, record):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    record.extend(data)
                    await sink.send_all(data)
            copying.cancel_scope.cancel()

        with suppress(OSError):
            async with await trio.open_tcp_stream(host, int(port)) as far, trio.open_nursery() as copying:
                self._connections.append(copying.cancel_scope)
                copying.start_soon(copy, near, far, self.sent.setdefault(target, bytearray()))
                copying.start_soon(copy, far, near, bytearray())

    def has_only_asked_for_ids(self, target):
        """Our clients do not compress their headers."""
        sent = self.sent[target]
        others = (b"/etcdserverpb.", b"/raftd.session", b"/raftd.usage", b"/Report", b"/Counters", b"token")
        return b"LeaderTable/Watch" in sent and not any(sign in sent for sign in others)


@pytest.fixture(scope="module")
def unrelated():
    with Cluster() as cluster:
        yield cluster.endpoints[0]


@asynccontextmanager
async def misadvertised(directory):
    """Yield the forwarder that all three members advertise, and their own addresses, the leader's first."""
    forwarder = Forwarder()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    forwarder.address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, forwarder.serve, [listener])
        async with serving(directory, 3, advertise_client_urls=(f"http://{forwarder.address}",)) as members:
            ordered = await members.leader(), *await members.followers()
            urls = [member.configuration.listen_client_urls[0] for member in ordered]
            yield forwarder, [url.removeprefix("http://") for url in urls]
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def dial_own_link(address):
    async with links.dial(address) as channel:
        yield SimpleNamespace(unary=channel.unary, stream=channel.stream)


async def test_the_library_writes_through_its_follower(tmp_path, unrelated):
    async with misadvertised(tmp_path) as (forwarder, (leader, follower, other)):
        for target in (unrelated, follower, other):
            forwarder.targets = repeat(target)
            for options in ({}, {"user": "ann", "password": "secret"}, {"dial": dial_own_link}):
                async with Client([follower], timeout=BOUND_S, **options) as client:
                    await client.put("key", "value")
            assert forwarder.has_only_asked_for_ids(target)
        forwarder.targets = repeat(leader)
        async with Client([follower], timeout=BOUND_S) as client:
            assert (await client.put("key", "direct", prev_kv=True)).prev_kv.version == 9
        assert b"direct" in forwarder.sent[leader]


async def test_the_library_does_not_wait_for_a_silent_leader(tmp_path, monkeypatch):
    for limit in ("CONNECT_S", "CONNECT_S_MAX"):
        monkeypatch.setattr(f"raftd.shared.transport.client.channel.{limit}", 2 * BOUND_S)
    async with misadvertised(tmp_path) as (forwarder, (_, follower, _)):
        await until(lambda: all_have_urls(follower))
        with socket.create_server(("127.0.0.1", 0)) as hung:
            forwarder.targets = repeat(f"127.0.0.1:{hung.getsockname()[1]}")
            async with Client([follower], timeout=BOUND_S) as client:
                await client.put("key", "value")
                assert (await client.get("key")).kvs[0].version == 1


async def test_each_connection_is_checked(tmp_path, unrelated):
    async with misadvertised(tmp_path) as (forwarder, (leader, _, _)):
        forwarder.targets = chain([leader], repeat(unrelated))
        status = await Client([leader], timeout=BOUND_S).status(leader)
        (url,) = urls_to_cluster([forwarder.address], status.header.cluster_id)
        async with dial_endpoint(links.dial, url) as channel:
            await channel.unary(KV["Put"], rpc_pb2.PutRequest(key=b"key"))
            forwarder.cut()
            with pytest.raises(Status):
                await channel.ping()
            with pytest.raises(WrongCluster):
                await channel.unary(KV["Put"], rpc_pb2.PutRequest(key=b"key"))
        assert forwarder.has_only_asked_for_ids(unrelated)


async def test_commands_leave_another_cluster_alone(tmp_path, unrelated, capsys):
    async def clientctl(endpoints, command):
        arguments = ["--endpoints", endpoints, "--timeout", f"{BOUND_S}s", *command.split()]
        return await trio.to_thread.run_sync(run, arguments), "".join(capsys.readouterr())

    async with misadvertised(tmp_path) as (forwarder, (leader, follower, _)):
        forwarder.targets = repeat(unrelated)
        for command in ("endpoint status", "endpoint health", "endpoint hashkv", "defrag"):
            status, output = await clientctl(follower, f"{command} --cluster --user ann:secret")
            assert status == 3, output
            assert "from here it leads to cluster" in output
        assert (await clientctl(follower, "endpoint caught-up --cluster --timeout 0.2s"))[0] == 3
        status, output = await clientctl(follower, "doctor")
        assert output.count("reaches a different cluster from this machine") == 2
        assert (await clientctl(follower, "del old/ --prefix"))[0] == 0
        assert (await clientctl(follower, "move-leader n1"))[0] == 3
        assert (await clientctl(f"{follower},{leader}", "move-leader n1"))[0] == 0
        assert forwarder.has_only_asked_for_ids(unrelated)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    "command", ["endpoint health", "endpoint caught-up", "endpoint status", "endpoint hashkv", "defrag"]
)
async def test_cluster_commands_reach_each_member_itself(tmp_path, capsys, command):
    async with misadvertised(tmp_path) as (forwarder, members):

        async def clientctl(*targets, timeout_s=BOUND_S):
            forwarder.targets = map(random.Random(1).choice, repeat(targets))
            arguments = [f"--endpoints={members[0]}", f"--timeout={timeout_s}", *command.split(), "--cluster"]
            capsys.readouterr()  # the nodes' log
            return await trio.to_thread.run_sync(run, arguments), *capsys.readouterr()

        await until(lambda: all_have_urls(members[0]))
        status, output, _ = await clientctl(*members)
        assert (status, sum(forwarder.address in line for line in output.splitlines())) == (0, 3)
        if "caught-up" in command:  # it keeps trying
            assert (await clientctl(*members[:2], timeout_s=2))[0] == 3
            return
        status, _, complaint = await clientctl(*members[:2])
        assert (status, complaint.count("from here it leads to member")) == (3, 1)
        async with proxy_of(SimpleNamespace(all=[SimpleNamespace(address=it) for it in members])) as proxy:
            await Client([proxy], timeout=BOUND_S).health(proxy)
            status, _, complaint = await clientctl(proxy)
        assert (status, complaint.count("from here it leads to a proxy")) == (3, 3)


async def all_have_urls(endpoint):
    listed = await Client([endpoint], timeout=BOUND_S).member_list()
    return all(member.clientURLs for member in listed.members)


@pytest.mark.parametrize("later", ["unrelated", "followers"])
async def test_a_proxy_assumes_nothing_of_its_second_connection(tmp_path, unrelated, later):
    async with misadvertised(tmp_path) as (forwarder, (leader, *followers)):
        wrong = [unrelated] if later == "unrelated" else followers
        forwarder.targets = chain([leader], cycle(wrong))
        async with (
            proxy_of(SimpleNamespace(all=[forwarder])) as proxy,
            Client([proxy], timeout=BOUND_S, user="ann", password="secret") as client,
        ):
            await client.put("key", "value")
            assert await client.get_value("key") == b"value"
            assert len((await client.member_list()).members) == 3
        assert forwarder.has_only_asked_for_ids(wrong[0])


async def test_a_proxy_writes_through_the_follower_at_the_leaders_address(tmp_path):
    async with misadvertised(tmp_path) as (forwarder, (_, follower, _)):
        forwarder.targets = repeat(follower)
        async with (
            proxy_of(SimpleNamespace(all=[forwarder])) as proxy,
            Client([proxy], timeout=BOUND_S) as client,
        ):
            await client.put("key", "value")
            assert await client.get_value("key") == b"value"


def test_doctor_blames_a_proxy_whose_nodes_have_become_another_cluster():
    url = "http://127.0.0.1:1"
    table = TableUpdate(cluster_id=1, members=[TableMember(id=2, name="n1", client_urls=[url])])
    (found,) = diagnose(
        ClusterStatus(proxies={"p:1": ServerReport(table=table)}, foreign_urls={url})
    ).problems
    assert (found.subject, "restart 'proxyd*'" in str(found)) == ("proxy p:1", True)


async def test_a_write_passes_over_an_endpoint_whose_name_is_unknown(unrelated, monkeypatch):
    resolve = trio.socket.getaddrinfo

    async def without_localhost(host, *arguments, **options):
        if host == "localhost":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return await resolve(host, *arguments, **options)

    monkeypatch.setattr(trio.socket, "getaddrinfo", without_localhost)
    async with Client(["localhost:1", unrelated], timeout=BOUND_S) as client:
        await client.call_once(KV["Put"], rpc_pb2.PutRequest(key=b"key", value=b"value"))
        assert await client.get_value("key") == b"value"
