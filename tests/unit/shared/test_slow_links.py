"""The client's transport on slow links: DNS, round trips and flow-control windows."""

import socket

import pytest
import structlog
import trio

from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.round_trips import FIRST_PINGS, PINGS_KEPT, measure_round_trips
from raftd.serving.transport.service import Service
from raftd.shared.errors import Status
from raftd.shared.http2.connection import CONNECTION_WINDOW
from raftd.shared.pb import peer_pb2
from raftd.shared.transport import options
from raftd.shared.transport.client import addresses, channel

PEER = peer_pb2.DESCRIPTOR.services_by_name["Peer"]


class SlowResolver:
    def __init__(self, delay_s, *hosts):
        self.delay_s, self.hosts = delay_s, hosts

    async def getaddrinfo(self, host, port, *arguments):
        await trio.sleep(self.delay_s)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (it, port)) for it in self.hosts]


async def test_a_dns_lookup_does_not_use_up_the_time_for_connecting(nursery, monkeypatch, mock_clock):
    """The first address refuses connections."""
    (port,) = await nursery.start(serve, ["127.0.0.1:0"], [])

    class Resolver(SlowResolver):
        async def getaddrinfo(self, *arguments):
            mock_clock.jump(5 * options.CONNECT_S)
            return await super().getaddrinfo(*arguments)

    monkeypatch.setattr(addresses, "_logged_hosts", set())
    trio.socket.set_custom_hostname_resolver(Resolver(0, "127.0.0.2", "127.0.0.1"))
    with structlog.testing.capture_logs() as log:
        async with channel.connect(f"slow.test:{port}", options=options.LINK_OPTIONS) as link:
            await link.ping()
    assert [line["host"] for line in log if "DNS" in line["event"]] == ["slow.test"]
    mock_clock.rate = 1


async def test_a_lookup_without_an_answer_names_dns(autojump_clock):
    trio.socket.set_custom_hostname_resolver(SlowResolver(3600))
    async with channel.connect("dead.test:1") as link:
        with pytest.raises(Status, match=":1: no DNS answer within 20 s"):
            await link.ping()


async def round_trips_of(delays_s, notices_slowness=True):
    """Return what is reported for pings that take these times, by the time of the report."""
    delays_s, reported = iter(delays_s), {}

    async def ping():
        if (delay_s := next(delays_s, None)) is None:
            raise Status(14, "lost")
        await trio.sleep(delay_s)

    def report(value_s):
        reported[trio.current_time()] = round(value_s, 6)

    await measure_round_trips(ping, report, notices_slowness=notices_slowness)
    return reported


@pytest.mark.parametrize(
    "delays_s",
    [[0.5, 0.002] * 50, [0.015] * 100, ([0.06] * 30 + [0.01]) * 20, [30.0, 0.002]],
    ids=["busy moments", "steady load", "overload with gaps", "one pause"],
)
async def test_a_busy_server_does_not_look_distant(autojump_clock, delays_s):
    reported = await round_trips_of([0.002] * FIRST_PINGS + delays_s)
    assert set(reported.values()) == {0.002}


async def test_the_round_trip_follows_a_slightly_longer_route_in_the_end(autojump_clock):
    *before, last = (await round_trips_of([0.002] * FIRST_PINGS + [0.01] * PINGS_KEPT)).values()
    assert (set(before), last) == ({0.002}, 0.01)


@pytest.mark.parametrize("delay_s", [0.03, 0.25, 0.9])
async def test_a_slow_server_is_known_within_ten_seconds_and_its_recovery_at_once(autojump_clock, delay_s):
    reported = await round_trips_of([0.002] * FIRST_PINGS + [delay_s] * 100 + [0.004])
    known_at = min(at for at, value_s in reported.items() if value_s == delay_s)
    assert known_at - min(reported) < 10
    *during, last = (value_s for at, value_s in reported.items() if at >= known_at)
    assert (set(during), last) == ({delay_s}, 0.002)


async def test_a_full_link_between_members_is_no_distance(autojump_clock):
    """Their round trip decides the advice on timers, which an import must not change."""
    reported = await round_trips_of([0.002] * FIRST_PINGS + [0.25] * 100, notices_slowness=False)
    assert set(reported.values()) == {0.002}


async def test_a_widened_window_stays_wide(nursery):
    """In each round the sender gets a whole window out before the receiver reads anything."""
    parts, may_send = 2 * CONNECTION_WINDOW >> 18, trio.Semaphore(0)
    sent = trio.Semaphore(0)

    async def send(request, call):
        while True:
            await may_send.acquire()
            for _ in range(parts):
                await call.send(peer_pb2.SnapshotPart(data=bytes(1 << 18)))
            sent.release()

    (port,) = await nursery.start(serve, ["127.0.0.1:0"], [Service(PEER, {"Snapshot": send})])
    async with channel.connect(f"127.0.0.1:{port}") as link:
        async with link.stream(PEER.methods_by_name["Snapshot"], peer_pb2.SnapshotRequest()) as stream:
            stream.widen_window(2 * CONNECTION_WINDOW)
            for _ in range(2):
                may_send.release()
                with trio.fail_after(60):
                    await sent.acquire()
                received = 0
                while received < parts:
                    received += len(await stream.receive_all())
