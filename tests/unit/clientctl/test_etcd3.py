"""Programs on python-etcd3 run after a change of their import."""

import io
import queue
import runpy
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from clientctl import etcd3
from clientctl.config import WatchLimits
from clientctl.connection.subscription import Stage
from clientctl.etcd3.events import DeleteEvent, PutEvent
from clientctl.etcd3.exceptions import ConnectionFailedError, RevisionCompactedError, WatchTimedOut
from clientctl.etcd3.watch import WatchResponse
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S

PROGRAM = Path(__file__).parents[2] / "e2e/processes/stock_clients/python_etcd3.py"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[etcd3.Etcd3Client]:
    with etcd3.client(cluster.host, cluster.port, timeout=BOUND_S) as client:
        yield client
        client.delete_prefix("/")


def test_the_program_that_tries_the_original(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "etcd3", etcd3)
    monkeypatch.setattr("sys.argv", ["python_etcd3.py", cluster.endpoint])
    runpy.run_path(str(PROGRAM), run_name="__main__")
    assert capsys.readouterr().out.endswith("done\n")


def test_reads(client: etcd3.Etcd3Client) -> None:
    for number in range(5):
        client.put(f"/k{number}", str(number))
    assert [value for value, _ in client.get_range("/k1", "/k3")] == [b"1", b"2"]
    assert [value for value, _ in client.get_prefix("/k", sort_order="descend", limit=2)] == [b"4", b"3"]
    assert len(list(client.get_all(keys_only=True))) == 5
    with pytest.raises(TypeError, match="range_end"):
        client.get_prefix("/k", range_end="x")


def test_events_by_iterator_and_callback(client: etcd3.Etcd3Client) -> None:
    called: queue.SimpleQueue[object] = queue.SimpleQueue()
    watch_id = client.add_watch_prefix_callback("/k", called.put)
    events, cancel = client.watch("/k1", prev_kv=True)
    client.put("/k1", "a")
    client.put("/k1", "b")
    client.delete("/k1")
    seen = [next(events) for _ in range(3)]
    assert [type(event) for event in seen] == [PutEvent, PutEvent, DeleteEvent]
    assert (seen[1].value, seen[1].prev_value, seen[2].prev_value) == (b"b", b"a", b"b")
    cancel()
    assert list(events) == []
    answer = called.get(timeout=BOUND_S)
    assert isinstance(answer, WatchResponse)
    client.cancel_watch(watch_id)


def test_a_watch_of_what_is_compacted(client: etcd3.Etcd3Client) -> None:
    revision = client.put("/k", "v").header.revision
    client.compact(revision)
    events, _ = client.watch("/k", start_revision=1)
    with pytest.raises(RevisionCompactedError) as compacted:
        next(events)
    assert compacted.value.compacted_revision == revision


def test_one_event_or_none_in_time(client: etcd3.Etcd3Client) -> None:
    revision = client.put("/k", "v").header.revision
    assert client.watch_once("/k", 30, start_revision=revision).value == b"v"
    with pytest.raises(WatchTimedOut):
        client.watch_once("/k", 0.01)


def test_leases(client: etcd3.Etcd3Client) -> None:
    lease = client.lease(60)
    client.put("/k", "v", lease=lease)
    assert lease.keys == [b"/k"]
    assert 0 < lease.remaining_ttl <= lease.granted_ttl == 60
    assert lease.refresh()[0].TTL == 60
    lease.revoke()
    assert client.get("/k") == (None, None)


def test_locks(client: etcd3.Etcd3Client) -> None:
    first, second = client.lock("name"), client.lock("name")
    with first:
        assert first.is_acquired()
        assert not second.acquire(timeout=0)
    assert second.acquire(timeout=BOUND_S)
    assert second.release()
    assert not second.release()


def test_a_snapshot_goes_to_a_file(client: etcd3.Etcd3Client) -> None:
    file = io.BytesIO()
    client.snapshot(file)
    assert len(file.getvalue()) > 10_000


def test_what_is_refused_has_the_code_that_grpc_gives(client: etcd3.Etcd3Client) -> None:
    import grpc

    revision = client.put("/k", "v").header.revision
    client.compact(revision)
    with pytest.raises(grpc.RpcError) as refused:
        client.compact(revision)
    assert refused.value.code() is grpc.StatusCode.OUT_OF_RANGE
    assert isinstance(refused.value, etcd3.Etcd3Exception)


def test_invalid_arguments() -> None:
    with pytest.raises(etcd3.Etcd3Exception, match="must be given together"):
        etcd3.client(user="root")
    with pytest.raises(ValueError, match="cert_key and cert_cert"):
        etcd3.client(ca_cert="ca", cert_key="key")


def test_no_server(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    # By its name the function `client` would be found.
    monkeypatch.setattr(sys.modules["clientctl.etcd3.client"], "DIAL_S", 0.05)
    with Cluster() as gone:
        port = gone.port
        gone.members[0].kill()
        with etcd3.client(port=port) as client, pytest.raises(ConnectionFailedError):
            client.get("k")


def test_unread_events_wait_at_the_server(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow callback must not fill the memory, and misses nothing."""
    monkeypatch.setattr("clientctl.client.WatchLimits", lambda: WatchLimits(waiting_events_max=2))
    may_resume, values = threading.Event(), queue.SimpleQueue[bytes]()

    def slow(response: WatchResponse) -> None:
        may_resume.wait()
        for event in response.events:
            values.put(event.value)

    with etcd3.client(cluster.host, cluster.port) as client:
        client.add_watch_callback("k", slow)
        (watch,) = client.watcher._watches.values()
        for number in range(20):
            client.put("k", str(number))
        while watch._watch.stage is not Stage.RESTING:
            client.get("k")
        may_resume.set()
        assert [values.get(timeout=BOUND_S) for _ in range(20)] == [b"%d" % number for number in range(20)]
