"""No program waits for silent endpoints while another one answers. Here it would wait for an hour."""

import io
import socket
from contextlib import ExitStack, closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from bench.generator.connections import open_connections
from bench.generator.endpoint_check import check_endpoints
from bench.generator.workload import Workload
from bench.live.conditions import take_reading
from clientctl.cli.fast_start import dialling
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.main import run
from clientctl.tools.backup.uploader.source import Source
from raftd.shared.http2.client import ClientConnection
from raftd.testing import Cluster
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S

HOUR_S = 3600
PATIENT = (f"--timeout={HOUR_S}", f"--dial-timeout={HOUR_S}")


@pytest.fixture(scope="module")
def working():
    with Cluster() as cluster:
        yield cluster.endpoint


@pytest.fixture
def endpoints(working, monkeypatch):
    """A hung server, a machine that drops connection requests, and a node."""
    for limit in (
        "raftd.shared.transport.client.channel.CONNECT_S",
        "raftd.shared.transport.client.channel.CONNECT_S_MAX",
        "clientctl.cli.fast_start.connection.FAST_START_CALL_S",
        "clientctl.connection.leader_check.LEADER_SEARCH_S",
        "clientctl.tools.members.cluster_status.REPORT_TIMEOUT_S",
        "bench.generator.endpoint_check.PROBE_TIMEOUT_S",
    ):
        monkeypatch.setattr(limit, HOUR_S)
    with ExitStack() as stack:
        hung = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(full.getsockname()))
        yield (*(f"127.0.0.1:{silent.getsockname()[1]}" for silent in (hung, full)), working)


async def in_time(function, *arguments):
    with trio.fail_after(BOUND_S):
        return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)


@pytest.mark.sample(first=4)
@pytest.mark.parametrize(
    "line",
    [
        *("get k", "put k v --ttl 60 --user ann:secret", "history k", "snapshot save file"),
        *("put k v", "put k v -w json", "del k", "txn", "lease list", "du", "user list"),
        *("member list", "alarm list", "move-leader n1", "endpoint status --cluster", "defrag --cluster"),
        "endpoint caught-up --cluster",
    ],
)
async def test_a_command(endpoints, working, monkeypatch, tmp_path, line):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"\nput k v\n\n\n")))
    assert await in_time(run, [f"--endpoints={working}", *PATIENT, "put", "k", "v"]) == 0
    assert await in_time(run, [f"--endpoints={','.join(endpoints)}", *PATIENT, *line.split()]) == 0


async def test_the_library_and_the_uploader(endpoints):
    with trio.fail_after(BOUND_S):
        async with Client(endpoints, timeout=HOUR_S) as client, client.lock("lock"), Source.open(client):
            await client.put("once", "v")
            assert (await client.get("once")).kvs[0].version == 1
            assert await client.member_names()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["session", "etcd"])
async def test_bench(endpoints, protocol):
    workload = Workload(
        endpoints=endpoints,
        operation="put",
        protocol=protocol,
        total=1,
        clients=3,
        connections=3,
        timeout_s=HOUR_S,
    )
    with trio.fail_after(BOUND_S):
        assert len(await check_endpoints(workload)) == 2
        assert (await take_reading(workload)).status.nodes
        async with open_connections(workload) as connections:
            for connection in connections:
                await connection.put(b"k", b"v")


async def test_the_start_of_a_proxy(endpoints):
    nodes = SimpleNamespace(all=[SimpleNamespace(address=endpoint) for endpoint in endpoints])
    async with proxy_of(nodes) as proxy, Client([proxy], timeout=BOUND_S) as client:
        await client.put("k", "v")
        assert await client.get_value("k") == b"v"


def test_the_fast_start_dials_only_a_healthy_first_endpoint(working, monkeypatch):
    monkeypatch.setattr(dialling, "HEAD_START_S", BOUND_S)
    with socket.create_server(("127.0.0.1", 0)) as second:
        both = working, f"127.0.0.1:{second.getsockname()[1]}"
        preface = ClientConnection(1).data_to_send()
        _, connection = dialling.dial(Settings(timeout=HOUR_S), both, preface, HOUR_S)
        second.setblocking(False)
        with closing(connection), pytest.raises(BlockingIOError):
            second.accept()


async def test_the_fast_start_writes_at_any_member_behind_silent_ones(endpoints, tmp_path, monkeypatch):
    monkeypatch.delattr("clientctl.cli.fast_start.driver.run_on_trio")
    async with serving(tmp_path, 3) as members:
        for version, member in enumerate([await members.leader(), *await members.followers()], 1):
            async with Client([member.address], timeout=BOUND_S) as client:
                await client.get("k")  # it knows the leader
                flag = f"--endpoints={','.join(endpoints[:2])},{member.address}"
                assert await in_time(run, [flag, *PATIENT, "put", "k", "v"]) == 0
                assert (await client.get("k")).kvs[0].version == version


async def greet_and_answer_only_pings(stream):
    """Behave like NGINX before a frozen proxy."""
    settings, ping = b"\0\0\0\4\0\0\0\0\0", b"\0\0\x08\6%c\0\0\0\0"
    with suppress(trio.BrokenResourceError):
        await stream.send_all(settings)
        async for data in stream:
            for rest in data.split(ping % 0)[1:]:
                await stream.send_all(ping % 1 + rest[:8])


@pytest.mark.parametrize("line", ["put k v", "get k --prefix", "del k -w json"])
async def test_an_endpoint_that_leaves_the_sign_in_unanswered_is_tried_last(working, line):
    async with trio.open_nursery() as nursery:
        serve = partial(trio.serve_tcp, greet_and_answer_only_pings, 0, host="127.0.0.1")
        (stalled,) = await nursery.start(serve)
        flags = f"--endpoints=127.0.0.1:{stalled.socket.getsockname()[1]},{working}", "--user=ann:secret"
        assert await in_time(run, [*flags, *PATIENT, *line.split()]) == 0
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("resolved", "attempts"), [("10.1.0.1", 1), ("10.2.0.1", 0)])
def test_the_fast_start_sends_plaintext_only_where_the_name_may_lead(monkeypatch, resolved, attempts):
    """An attempt opens no socket until it is advanced."""
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *_, **__: [(socket.AF_INET, 0, 0, "", (resolved, 2379))]
    )
    settings = Settings(plaintext_networks="10.1.0.0/16")
    assert len(list(dialling._attempts(settings, ["db.example:2379"], b""))) == attempts
