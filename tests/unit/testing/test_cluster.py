"""Servers in a test's own process, as other projects use them."""

import itertools
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest
import structlog
import trio

from clientctl import schedule
from clientctl.errors import LeaseLost
from clientctl.recipes import skipped_time
from clientctl.sync import Client
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.testing import Cluster
from raftd.testing.cluster import ELECTION_TIMEOUT_MS
from raftd.testing.steady_clock import SteadyClock
from tests.support.waiting import BOUND_S, block_until

pytest_plugins = ["pytester"]


def test_a_stock_client_connects() -> None:
    with Cluster() as etcd, grpc.insecure_channel(etcd.endpoint) as channel:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put",
            rpc_pb2.PutRequest.SerializeToString,
            rpc_pb2.PutResponse.FromString,
        )
        assert put(rpc_pb2.PutRequest(key=b"k"), timeout=BOUND_S, wait_for_ready=True).header.revision == 2


def test_each_server_is_fresh() -> None:
    for _ in range(2):
        with Cluster() as etcd:
            client = etcd.client()
            assert client.get("k").count == 0
            client.put("k", "v")


def test_the_clock_can_be_moved() -> None:
    with Cluster() as etcd:
        client = etcd.client()
        lease = client.lease_grant(600).ID
        client.put("k", "v", lease=lease)
        with client.watch("k") as events:
            etcd.advance_clock(599)
            assert client.get("k").count == 1
            assert client.lease_time_to_live(lease).TTL <= 1
            etcd.advance_clock(2)
            assert next(events).kv.key == b"k"
        assert client.lease_time_to_live(lease).TTL == -1


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("ttl", [10, 3000])
def test_a_lease_that_is_kept_alive_expires_only_on_request(size, ttl):
    with Cluster(size) as etcd:
        client = etcd.client(timeout=BOUND_S)
        lock = client.lock("lock", ttl=ttl)
        lock.acquire()
        etcd.advance_clock(6000)
        assert client.txn([lock.held])
        etcd.advance_clock(6000, expire_held=True)
        with pytest.raises(LeaseLost):
            lock.release()


def test_time_without_a_core_does_not_count_for_the_servers() -> None:
    """Otherwise each stall of the process would end in an election."""

    async def stall() -> float:
        began = trio.current_time()
        time.sleep(2 * ELECTION_TIMEOUT_MS / 1000)  # noqa: ASYNC251
        return trio.current_time() - began

    with Cluster() as etcd:
        assert etcd.thread.wait(stall) < ELECTION_TIMEOUT_MS / 1000 / 4


@pytest.mark.parametrize("size", [1, 3])
def test_keys_have_expired_when_the_clock_has_been_moved(size):
    with Cluster(size) as etcd:
        client = etcd.client(timeout=BOUND_S)
        for _ in range(20):
            client.put("k", "v", ttl=3000)
            etcd.advance_clock(6000)
            assert not client.get("k")


def test_the_clock_of_the_servers_loses_no_time_on_an_idle_machine() -> None:
    """epoll rounds each sleep up to a millisecond."""
    readings = itertools.count(0.0, 0.005)
    clock = SteadyClock(lambda: next(readings))
    for _ in range(100):
        clock.deadline_to_sleep_time(clock.current_time() + 0.009)
    assert clock.current_time() == pytest.approx(next(readings) - 0.005)


def test_a_leader_can_be_killed_and_come_back() -> None:
    with Cluster(3) as etcd:
        client = etcd.client()
        client.put("k", "1")
        killed = etcd.leader
        killed.kill()
        assert not killed.is_running
        client.put("k", "2")
        assert etcd.leader is not killed
        killed.start()
        assert client.get("k").kvs[0].value == b"2"
        assert killed.is_running


def test_a_minority_has_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(3) as etcd:
        monkeypatch.setattr("raftd.testing.cluster.START_S", 0.05)
        for member in etcd.members[:2]:
            member.kill()

        def follow_the_leader() -> None:
            while etcd.leader:  # the third one may lead until it misses the others
                pass

        with pytest.raises(TimeoutError, match="too few nodes are running"):
            follow_the_leader()


def test_data_stay_in_a_directory_that_was_given(tmp_path: Path) -> None:
    for expected in (0, 1):
        with Cluster(directory=tmp_path) as etcd:
            client = etcd.client()
            assert client.get("k").count == expected
            client.put("k", "v")


def test_the_fixtures(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        def test_one(etcd):
            assert etcd.client().put("k", "v").header.revision == 2

        def test_three(etcd_cluster):
            assert len({member.endpoint for member in etcd_cluster.members}) == 3
            assert etcd_cluster.leader.is_running
        """
    )
    result = pytester.runpytest_inprocess("-p", "raftd.testing.plugin")
    result.assert_outcomes(passed=2)


def test_servers_write_nothing_into_the_output_of_a_test(
    capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """Nor into what its program logs with structlog."""
    with structlog.testing.capture_logs() as logged, caplog.at_level("INFO", "raftd"):
        with Cluster(3) as etcd:
            etcd.leader.kill()
            etcd.client().put("k", "v")
        assert capfd.readouterr() == ("", "")
        assert logged == []
        messages = [record.getMessage() for record in caplog.records if record.name == "raftd"]
        assert any(message.startswith("role changed") for message in messages)


def test_the_fixtures_cost_nothing_until_they_are_used() -> None:
    """pytest loads them in every project of an environment."""
    program = "import sys; import raftd.testing.plugin; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert set(done.stdout.split()).isdisjoint({"trio", "lmdb", "structlog", "cryptography"})


@pytest.mark.parametrize("position", range(6))
def test_a_taken_port_is_an_error(monkeypatch, position):
    """Any of the peer and client ports of three nodes."""
    take_free, positions = PortGuard.take_free, itertools.count()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(
            PortGuard, "take_free", lambda it: port if next(positions) == position else take_free(it)
        )
        with pytest.raises(Exception, match=f"{port}"):
            Cluster(3)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_advancing_the_clock_fires_the_ticks_in_between(monkeypatch, is_waiting):
    """Also for a client that the cluster does not know, but not for that of another cluster."""
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    monkeypatch.setattr(schedule, "now", lambda: noon)
    monkeypatch.setattr(schedule, "SCHEDULE_CHECK_S", 10 * BOUND_S)
    with (
        ThreadPoolExecutor() as threads,
        Cluster() as etcd,
        Cluster() as other,
        Client(etcd.endpoint) as client,
    ):
        other.advance_clock(24 * 3600)
        ticks = client.every("report", cron="@hourly", skip_missed=False)
        if is_waiting:
            first = threads.submit(next, ticks)
            block_until(lambda: skipped_time._sleepers)
        etcd.advance_clock(2 * 3600)
        dues = [(first.result(BOUND_S) if is_waiting else next(ticks)).due, next(ticks).due]
    assert dues == [noon.replace(hour=13), noon.replace(hour=14)]
