"""A call to one endpoint waits for a silent server for as long as its timeouts say. With several
endpoints, it waits only for a head start."""

import math
import socket
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from types import SimpleNamespace

import pytest
import trio

from bench.generator.connections import open_connections
from bench.generator.workload import Workload
from clientctl.arguments.default_timeouts import HEAD_START_S
from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.transport.client.channel import Channel, Server
from tests.support.waiting import BOUND_S


@pytest.mark.parametrize(
    ("timeout", "dial_timeout", "waited"), [(0.5, math.inf, 0.5), (7.5, math.inf, 7.5), (9, 2.5, 3)]
)
async def test_status_honours_its_timeout(autojump_clock, timeout, dial_timeout, waited):
    with socket.create_server(("127.0.0.1", 0)) as paused:
        endpoint = f"127.0.0.1:{paused.getsockname()[1]}"
        async with Client([endpoint], dial_timeout=dial_timeout) as client:
            began = trio.current_time()
            with pytest.raises(NotDone):
                await client.status(endpoint, timeout=timeout)
            assert trio.current_time() - began == pytest.approx(waited, abs=0.3)


ENDPOINTS = [f"127.0.0.1:{number}" for number in (1, 2, 3)]


@pytest.fixture
def network(monkeypatch):
    """Servers without sockets. Connecting takes three of a server's `round_trips_s`. `called` has the
    position of each call's server."""
    state = SimpleNamespace(round_trips_s=(), leaderless=(), out_of_rotation=(), called=[])

    async def open_connection(server, hosts, on_progress):
        position = ENDPOINTS.index(server.address)
        for _ in range(3):
            await trio.sleep(state.round_trips_s[position])
            on_progress()

        async def unary(*_):
            if position in state.leaderless:
                raise errors.NO_LEADER.not_done()
            if position in state.out_of_rotation:
                raise errors.out_of_rotation("lags")
            state.called.append(position)
            return b""

        async def stream(*_):
            raise Status(errors.UNIMPLEMENTED, "as in etcd")

        return SimpleNamespace(takes_calls=True, unary=unary, stream=stream, close=lambda *_: None)

    monkeypatch.setattr(Server, "_open", open_connection)
    return state


OPERATIONS = pytest.mark.parametrize(
    "operate",
    [
        lambda client, **options: client.put("k", "v", **options),
        lambda client, **options: client.leases(**options),
        lambda client, **options: client.member_remove(1, **options),
    ],
    ids=["session", "side", "administration"],
)


@OPERATIONS
@pytest.mark.parametrize("timeout", [0.25, 1, 5])
@pytest.mark.parametrize("is_default", [False, True])
async def test_silent_endpoints_cost_a_part_of_the_timeout_once(
    autojump_clock, network, operate, timeout, is_default
):
    network.round_trips_s = math.inf, math.inf, 0.001
    async with Client(ENDPOINTS, timeout=timeout if is_default else 5) as client:
        with trio.fail_after(2 * HEAD_START_S):
            await operate(client, timeout=None if is_default else timeout)
        with trio.fail_after(HEAD_START_S):
            await client.member_list()
    assert network.called == [2, 2]


@OPERATIONS
async def test_a_distant_first_endpoint_is_preferred(autojump_clock, network, operate):
    network.round_trips_s = 0.2, 0.001, 0.001
    async with Client(ENDPOINTS) as client:
        await operate(client)
    assert network.called == [0]


@pytest.mark.parametrize("protocol", ["etcd", "session"])
async def test_a_benchmark_loads_even_a_very_distant_endpoint(autojump_clock, network, protocol):
    network.round_trips_s = 0.4, 0.001, 0.001
    workload = Workload(endpoints=ENDPOINTS, operation="put", protocol=protocol, total=1, connections=1)
    async with open_connections(workload) as (connection,):
        await connection.put(b"k", b"v")
    assert network.called == [0]


async def test_a_benchmark_waits_for_a_dead_endpoint_once_even_if_the_others_are_distant(
    autojump_clock, network
):
    network.round_trips_s = math.inf, 0.07, 0.07
    workload = Workload("put", ENDPOINTS, protocol="etcd", total=30, clients=30, connections=30)
    began, connecting_s = trio.current_time(), 3 * 0.07
    async with open_connections(workload):
        # Ten connections begin at the dead endpoint, and connect once more to overtake it.
        assert trio.current_time() - began < (30 + 10) * connecting_s + 2


@OPERATIONS
async def test_near_endpoints_without_a_leader_do_not_shut_out_a_very_distant_one(
    autojump_clock, network, operate
):
    network.round_trips_s, network.leaderless = (0.4, 0.001, 0.001), (1, 2)
    async with Client(ENDPOINTS) as client:
        await operate(client)
    assert network.called == [0]


def serve_tables(monkeypatch, *, without_leader):
    """Let each server send its leader table, which names a leader except at these positions."""

    @asynccontextmanager
    async def watch_table(channel, method, *_, **options):
        await channel.connect()
        if method.name != "Watch":
            raise Status(errors.UNIMPLEMENTED, "as in etcd")

        async def receive_all():
            await trio.sleep(0.01)
            return [TableUpdate(leader=int(ENDPOINTS.index(channel.address) not in without_leader))]

        yield SimpleNamespace(receive_all=receive_all)

    monkeypatch.setattr(Channel, "stream", watch_table)


@pytest.mark.parametrize(("timeout", "round_trip_s"), [(2, 0.3), (3, 0.4)])
async def test_a_handshake_that_makes_progress_is_not_given_up_for_an_endpoint_without_a_leader(
    autojump_clock, network, monkeypatch, timeout, round_trip_s
):
    network.round_trips_s, network.leaderless = (round_trip_s, 0.001, 0.001), (1, 2)
    serve_tables(monkeypatch, without_leader=network.leaderless)
    async with Client(ENDPOINTS, timeout=timeout) as client:
        await client.leases()
    assert trio.current_time() == pytest.approx(3 * round_trip_s)


@pytest.mark.parametrize("call", [("put", "k", "v"), ("get", "k")], ids=["write", "read"])
async def test_only_the_race_gives_up_a_sessions_handshake(autojump_clock, network, monkeypatch, call):
    """Its timeout grows with each round, so a distant server is reached if the near ones cannot serve."""
    network.round_trips_s = (0.8, 0.001, 0.001)
    serve_tables(monkeypatch, without_leader=())
    async with Client(ENDPOINTS, timeout=BOUND_S) as client:
        client.race.head_start_s = 10
        await getattr(client, call[0])(*call[1:])
    assert network.called == [0]


@pytest.mark.parametrize("near", range(3))
async def test_a_snapshot_comes_from_a_distant_endpoint_if_the_near_one_has_no_leader(
    autojump_clock, network, monkeypatch, near
):
    network.round_trips_s = [0.001 if position == near else 0.4 for position in range(3)]
    serve_tables(monkeypatch, without_leader=[near])
    async with Client(ENDPOINTS) as client:
        assert await client.race.live_first(ENDPOINTS) == tuple(ENDPOINTS)
        assert (await client._endpoint_with_leader_first())[0] != ENDPOINTS[near]


@pytest.mark.parametrize(
    ("given_to", "timeout"),
    [*product(["the client", "the call"], [0.5, 1, 2, 5]), ("a cancel scope", 1), ("a cancel scope", 2)],
)
@pytest.mark.parametrize("survivor", range(3))
@pytest.mark.parametrize("read", [Client.member_list, partial(Client.get, key="k")], ids=["members", "key"])
async def test_the_only_survivor_is_reached_in_time(
    autojump_clock, network, monkeypatch, read, survivor, given_to, timeout
):
    network.round_trips_s = [0.001 if position == survivor else math.inf for position in range(3)]
    serve_tables(monkeypatch, without_leader=[survivor])
    async with Client(ENDPOINTS, timeout=timeout if given_to == "the client" else 5) as client:
        with trio.fail_after(timeout if given_to == "a cancel scope" else math.inf):
            await read(
                client, consistency="serializable", timeout=timeout if given_to == "the call" else None
            )
    assert network.called == [survivor]


async def test_a_near_endpoint_that_is_out_of_rotation_does_not_shut_out_distant_ones(
    autojump_clock, network
):
    network.round_trips_s, network.out_of_rotation = (0.001, 0.4, 0.4), (0,)
    async with Client(ENDPOINTS, timeout=1.5) as client:
        await client.leases()
    assert network.called == [1]
