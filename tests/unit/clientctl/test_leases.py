"""Tests of leases that are kept alive while servers fail, under Trio's autojump clock."""

from contextlib import nullcontext

import pytest
import trio
from trio.testing import MockClock

from clientctl.client import Client
from clientctl.errors import LeaseLost
from clientctl.handles import suspensions
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import LeaseGrantResponse
from tests.unit.clientctl.watch.watch_servers import History, WatchNetwork, WatchServer


def client_of(*servers: WatchServer) -> Client:
    network = WatchNetwork(*servers)
    return Client(list(network.servers), dial=network.dial)


@pytest.fixture
def server() -> WatchServer:
    return WatchServer(History())


async def test_a_lease_is_renewed_three_times_per_ttl(autojump_clock: MockClock, server: WatchServer) -> None:
    async with client_of(server) as client, client.keep_lease(7, 9) as lease:
        await trio.sleep(60.5)
        assert not lease.lost
    assert server.renewals == 20
    assert server.opened == 1


@pytest.mark.slow
async def test_many_leases_share_one_stream(autojump_clock: MockClock, server: WatchServer) -> None:
    async with client_of(server) as client, trio.open_nursery() as nursery:

        async def keep(lease_id: int) -> None:
            async with client.keep_lease(lease_id, 9):
                await trio.sleep(30.5)

        for lease_id in range(1, 1001):
            nursery.start_soon(keep, lease_id)
    assert server.renewals == 10 * 1000
    assert server.opened == 1


async def test_a_lease_that_the_server_has_ended_is_lost(
    autojump_clock: MockClock, server: WatchServer
) -> None:
    server.renew = lambda lease: 0
    with trio.fail_after(3.5):
        async with client_of(server) as client:
            with pytest.raises(LeaseLost, match="0000000000000007 expired or revoked"):
                async with client.keep_lease(7, 9):
                    await trio.sleep_forever()


async def test_an_unrenewed_lease_is_lost_after_its_ttl(
    autojump_clock: MockClock, server: WatchServer
) -> None:
    """The time counts from before the last successful renewal, because the server may have ended the lease
    then.
    """

    async def outlive(client: Client) -> None:
        async with client.keep_lease(7, 9):
            await trio.sleep(10)
            server.kill()
            await trio.sleep_forever()

    started_at = trio.current_time()
    async with client_of(server) as client:
        with pytest.raises(LeaseLost):
            await outlive(client)
        assert trio.current_time() - started_at == pytest.approx(9 + 9, abs=0.1)


async def test_renewals_fail_over_to_another_server(autojump_clock: MockClock) -> None:
    first, second = WatchServer(History()), WatchServer(History())
    async with client_of(first, second) as client, client.keep_lease(7, 9) as lease:
        await trio.sleep(10)
        first.kill()
        await trio.sleep(60)
        assert not lease.lost
    assert second.renewals >= 20


async def test_renewals_move_away_from_a_silent_server(autojump_clock: MockClock) -> None:
    silent, other = WatchServer(History(), renew=lambda lease: None), WatchServer(History())
    async with client_of(silent, other) as client, client.keep_lease(7, 9) as lease:
        await trio.sleep(60)
        assert not lease.lost
    assert silent.renewals == 1
    assert other.renewals >= 18


async def test_leases_are_lost_if_the_server_refuses_to_renew_them(
    autojump_clock: MockClock, server: WatchServer
) -> None:
    server.refusal = Status(errors.UNIMPLEMENTED, "unknown service etcdserverpb.Lease")
    async with client_of(server) as client:
        with pytest.raises(LeaseLost):
            async with client.keep_lease(7, 900):
                await trio.sleep_forever()


async def test_an_error_in_the_block_propagates_unchanged(
    autojump_clock: MockClock, server: WatchServer
) -> None:
    async with client_of(server) as client:
        with pytest.raises(ZeroDivisionError):
            async with client.keep_lease(7, 9):
                raise ZeroDivisionError


async def test_a_lease_cannot_be_kept_alive_twice(autojump_clock: MockClock, server: WatchServer) -> None:
    async with client_of(server) as client, client.keep_lease(7, 9):
        with pytest.raises(ValueError, match="already being kept alive"):
            async with client.keep_lease(7, 9):
                pass


async def test_renewing_once(autojump_clock: MockClock) -> None:
    gone, there = WatchServer(History(), up=False), WatchServer(History())
    async with client_of(gone, there) as client:
        assert (await client.lease_keep_alive(7)).TTL == 9
        there.renew = lambda lease: 0
        assert (await client.lease_keep_alive(7)).TTL == 0


async def test_a_holder_is_cancelled_before_its_ttl_has_passed(autojump_clock, server):
    server.renew = lambda lease: None
    async with client_of(server) as client:
        granted_at = trio.current_time()
        with pytest.raises(LeaseLost):
            async with client.keep_lease(7, 9):
                await trio.sleep_forever()
        assert 8.9 < trio.current_time() - granted_at < 8.99


@pytest.mark.parametrize("grant_s", [0, 4, 5, 8.9, 9, 30])
@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_slow_grant_is_lost_only_if_it_has_expired(autojump_clock, server, grant_s, has_expired):
    async def grant_slowly(ttl, lease_id):
        await trio.sleep(grant_s)
        return LeaseGrantResponse(ID=7, TTL=ttl)

    async def leave_unrevoked(lease_id):
        pass

    server.renew = lambda lease: 0 if has_expired else 9
    async with client_of(server) as client:
        client.lease_grant, client.revocations.give_up = grant_slowly, leave_unrevoked
        with pytest.raises(LeaseLost) if has_expired else nullcontext():
            async with client.lease(9):
                await trio.sleep(20)


@pytest.fixture
def suspend(monkeypatch):
    monkeypatch.setattr(suspensions, "_total_suspended_s", 0.0)
    monkeypatch.setattr(suspensions, "_measure_s", lambda: 0.0)
    return lambda seconds: monkeypatch.setattr(suspensions, "_measure_s", lambda: seconds)


@pytest.mark.parametrize("suspended_s", [80, 3600])
async def test_a_suspension_counts_against_a_lease(autojump_clock, server, suspend, suspended_s):
    async def hold(client):
        async with client.keep_lease(7, 90) as lease:
            server.kill()
            suspend(suspended_s)
            assert lease.lost == (suspended_s > 90)
            await trio.sleep_forever()

    async with client_of(server) as client:
        with trio.fail_after(10), pytest.raises(LeaseLost):
            await hold(client)


async def test_a_lease_that_has_outlasted_a_suspension_is_renewed_at_once(autojump_clock, server, suspend):
    server.renew = lambda lease: 90
    async with client_of(server) as client, client.keep_lease(7, 90) as lease:
        suspend(85)
        await trio.sleep(200)
        assert not lease.lost


async def test_a_suspension_during_the_grant_counts_too(autojump_clock, server, suspend):
    async def grant(ttl, lease_id):
        suspend(4)
        return LeaseGrantResponse(ID=7, TTL=ttl)

    async def leave_unrevoked(lease_id):
        pass

    async with client_of(server) as client:
        client.lease_grant, client.revocations.give_up = grant, leave_unrevoked
        async with client.lease(9) as lease:
            assert lease.remaining_s == pytest.approx(5, abs=0.1)
