"""The commands as a user runs them: what they refuse, what they write, and servers that go away."""

import json
import os
import re
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner

from bench.clusters import netns
from bench.clusters.cluster_under_test import ClusterFailed
from bench.main import main
from bench.results.document import SCHEMA_VERSION
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse
from raftd.shared.transport.call import Call
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench, refused


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("put", "--clients", "0"), "0 is not in the range"),
        (("put", "--clients", "99999999"), "is not in the range"),
        (("put", "--seconds", "0"), "0.0 is not in the range"),
        (("put", "--seconds", "nan"), "'nan' is not a duration"),
        (("put", "--duration", "1", "--total", "1"), "--seconds and --total cannot be used together"),
        (("failover", "--fault", "crash"), "'kill', 'stop', 'freeze', 'partition', 'all'"),
        (("failover", "--fault", "pause", "--cluster", "."), "no raftd-bench cluster is running in "),
        (("failover", "--fault", "term", "--cluster", "."), "no raftd-bench cluster is running in "),
        (("put", "--total", "-3"), "-3 is not in the range"),
        (("put", "--seconds", "1", "--total", "1"), "--seconds and --total cannot be used together"),
        (("put", "--processes", "3", "--clients", "2"), "--processes 3 is more than --clients 2"),
        (("put", "--processes", "3", "--clients", "3", "--total", "2"), "--total 2 is less than"),
        (("put", "--connections", "3"), "--connections 3 is not between"),
        (("put", "--rate", "0"), "0.0 is not in the range"),
        (("put", "--rate", "0.01"), "at --rate 0.01 no operation would be sent within 10 s"),
        (("put", "--value-size", "2000000"), "is not in the range"),
        (("put", "--endpoints", "nowhere"), "expected HOST:PORT"),
        (("put", "--endpoints", ""), "must name at least one endpoint"),
        (("mixed", "--read-ratio", "1.5"), "1.5 is not in the range"),
        (("watch", "--value-size", "10"), "--value-size must be at least 24"),
        (("get", "--distribution", "odd"), "'odd' is not one of"),
        (("put", "--json", "/nonexistent/x.json"), "cannot write /nonexistent/x.json"),
        (("put", "--plot", "x.txt"), "does not end in one of .png"),
        (
            ("failover", "--fault", "partition", "--cluster", "."),
            "only works on a cluster that this command starts",
        ),
        (("failover", "--trials", "0"), "0 is not in the range"),
        (("failover", "--cluster", "."), "no raftd-bench cluster is running in "),
        pytest.param(
            ("compare", "--peer-load", "/nowhere/load"),
            "cannot find the program /nowhere/load",
            marks=pytest.mark.needs("etcd"),
        ),
        pytest.param(
            ("compare", "--third", "/nowhere"),
            "cannot find the program /nowhere",
            marks=pytest.mark.needs("etcd"),
        ),
        (("disk", "/nonexistent"), "does not exist"),
    ],
)
def test_bad_input_is_refused_before_anything_runs(arguments: tuple[str, ...], complaint: str) -> None:
    assert complaint in refused(*arguments)


def test_the_help_has_examples_that_parse_and_lists_measure_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "certs").mkdir()
    shown = CliRunner().invoke(main, ["--help"]).output
    examples = re.findall(r"  raftd-bench (.+) #", shown)
    assert examples
    for name, *arguments in map(str.split, examples):
        main.commands[name].make_context(name, arguments, **main.context_settings)
    assert re.findall(r"(?m)^  (\w+)", shown.partition("Commands:")[2])[0] == "measure"


def test_a_missing_etcd_is_reported_with_installation_advice(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "sudo apt-get install etcd-server" in refused("compare")


def test_a_partition_without_root_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterFailed, match="needs root"):
        netns.check_possible()
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ClusterFailed, match="iproute2"):
        netns.check_possible()


def test_an_output_file_that_is_not_written_is_not_left_behind(tmp_path: Path) -> None:
    path = tmp_path / "out.json"
    refused("put", "--json", str(path), "--clients", "0")
    assert not path.exists()


def test_the_disk_is_measured(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["disk", str(tmp_path), "--writes", "3", "--json"])
    figures = json.loads(result.output)
    assert figures["writes"] == 3
    assert 0 < figures["fdatasync_p50_ms"] <= figures["fdatasync_p99_ms"]
    assert 0 < figures["lmdb_commit_p50_ms"] <= figures["lmdb_commit_p99_ms"]
    assert list(tmp_path.iterdir()) == []


class FakeEtcd:
    """etcd's KV as far as a load needs it, and no session stream. The puts from number `fails_from` up to
    `fails_until` fail."""

    def __init__(self, fails_from: float = float("inf"), fails_until: float = float("inf")) -> None:
        self.fails_from, self.fails_until = fails_from, fails_until
        self.puts = 0
        self.first_put = trio.Event()

    async def put(self, request: PutRequest, call: Call) -> PutResponse:
        self.puts += 1
        self.first_put.set()
        if self.fails_from <= self.puts < self.fails_until:
            raise Status(errors.UNAVAILABLE, "etcdserver: no leader")
        return PutResponse()

    async def range(self, request: RangeRequest, call: Call) -> RangeResponse:
        return RangeResponse()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        service = Service(rpc_pb2.DESCRIPTOR.services_by_name["KV"], {"Put": self.put, "Range": self.range})
        async with trio.open_nursery() as nursery:
            (port,) = await nursery.start(partial(serve, ["127.0.0.1:0"], [service], grace_s=0.0))
            yield f"127.0.0.1:{port}"
            nursery.cancel_scope.cancel()


SUMMARY = {"p50", "p90", "p99", "p999", "p9999", "mean", "max"}


def check_schema(document: dict[str, Any], *, interrupted: bool = False) -> None:
    """The fields of the JSON that readers rely on."""
    assert (document["schema"], document["schema_version"], document["kind"]) == (
        "raftd-bench",
        SCHEMA_VERSION,
        "load",
    )
    assert isinstance(document["ops_per_s"], float)
    assert set(document["latency_ms"]) == set(document["service_latency_ms"]) == SUMMARY
    assert all(isinstance(text, str) and count > 0 for text, count in document["errors"].items())
    assert {"cores", "memory_bytes", "kernel"} <= set(document["host"])
    assert {"python", "grpcio", "raftd"} <= set(document["versions"])
    assert {"fdatasync_p50_ms", "lmdb_commit_p99_ms"} <= set(document["disk"])
    assert {"operation", "clients", "rate", "processes", "endpoints"} <= set(document["flags"])
    assert "commit" in document
    assert document["interrupted"] is interrupted
    for second, point in enumerate(document["series"]):
        assert set(point) == {"second", "operations", "errors", "p50_ms", "p99_ms"}
        assert point["second"] == second


@pytest.mark.processes
async def test_a_run_by_two_processes_is_one_document(tmp_path: Path) -> None:
    path, etcd = tmp_path / "run.json", FakeEtcd()
    async with etcd.serving() as endpoint:
        status, output, _ = await bench(
            *("put", "--endpoints", endpoint, "--protocol", "etcd", "--total", "200", "--warmup", "0"),
            *("--clients", "4", "--processes", "2", "--json", str(path), "--disk", str(tmp_path)),
        )
    assert status == 0
    document = json.loads(path.read_text())
    check_schema(document)
    assert document["operations"] == etcd.puts == 200
    assert len(document["generator"]["cpu_shares"]) == len(document["generator"]["wait_shares"]) == 2
    assert sum(point["operations"] for point in document["series"]) == 200
    assert "200 in total" in output
    status, output, _ = await bench("report", str(path), str(path))
    assert status == 0
    assert "Same flags, machine, versions and commit." in output


@pytest.mark.processes
async def test_etcd_is_distinguished_from_raftd(tmp_path: Path) -> None:
    async with FakeEtcd().serving() as endpoint:
        status, _, complaint = await bench("put", "--endpoints", endpoint, "--seconds", "1")
    assert status == 1
    assert f"{endpoint} does not speak the session protocol (is it etcd?); use --protocol etcd" in complaint


@pytest.mark.processes
@pytest.mark.parametrize("protocol", ["session", "etcd"])
async def test_a_server_that_is_not_for_clients_is_not_taken_for_an_etcd(protocol: str) -> None:
    """Such as a node's peer address, or another program that speaks gRPC."""
    async with trio.open_nursery() as nursery:
        (port,) = await nursery.start(partial(serve, ["127.0.0.1:0"], [], grace_s=0.0))
        endpoint = f"127.0.0.1:{port}"
        status, _, complaint = await bench("put", "--endpoints", endpoint, "--protocol", protocol)
        nursery.cancel_scope.cancel()
    assert status == 1
    assert complaint.splitlines() == [
        f"Loading {endpoint} in plaintext, under bench/",
        f"Error: {endpoint} does not serve clients (is it a peer address?)",
    ]


@pytest.mark.processes
async def test_an_endpoint_that_does_not_serve_is_named_and_the_run_done_without_it() -> None:
    async with FakeEtcd().serving() as endpoint:
        status, output, complaint = await bench(
            *("put", "--endpoints", f"{endpoint},127.0.0.1:1", "--protocol", "etcd", "--total", "5"),
            *("--warmup", "0"),
        )
    assert status == 0
    assert "5 in total" in output
    assert "Warning: no raftd, proxyd or etcd server at 127.0.0.1:1" in complaint


@pytest.mark.processes
@pytest.mark.parametrize("protocol", ["session", "etcd"])
async def test_a_missing_server_is_reported_in_one_line(protocol: str) -> None:
    status, output, complaint = await bench("put", "--endpoints", "127.0.0.1:1", "--protocol", protocol)
    assert (status, output) == (1, "")
    assert [line.split()[0] for line in complaint.splitlines()] == ["Loading", "Error:"]
    assert "no raftd, proxyd or etcd server at 127.0.0.1:1" in complaint


@pytest.mark.processes
@pytest.mark.parametrize("protocol", ["etcd", "grpcio"])
async def test_a_server_that_fails_in_mid_run_shows_as_errors(tmp_path: Path, protocol: str) -> None:
    path = tmp_path / "run.json"
    async with FakeEtcd(fails_from=50).serving() as endpoint:
        status, output, complaint = await bench(
            *("put", "--endpoints", endpoint, "--protocol", protocol, "--total", "60", "--warmup", "0"),
            *("--json", str(path)),
        )
    assert status == 1
    assert complaint.endswith("Error: 11 operations failed with: UNAVAILABLE: etcdserver: no leader\n")
    document = json.loads(path.read_text())
    check_schema(document)
    assert document["operations"] == 49
    assert document["errors"] == {"UNAVAILABLE: etcdserver: no leader": 11}
    assert "× UNAVAILABLE: etcdserver: no leader" in output


@pytest.mark.processes
async def test_a_failure_in_the_warm_up_fails_the_run() -> None:
    async with FakeEtcd(fails_from=1, fails_until=2).serving() as endpoint:
        status, output, _ = await bench(
            "put", f"--endpoints={endpoint}", "--protocol=etcd", "--total=1", "--warmup=0.5"
        )
    assert (status, "1 × UNAVAILABLE: etcdserver: no leader" in output) == (1, True)


@pytest.mark.processes
async def test_a_run_cut_short_by_ctrl_c_still_reports(tmp_path: Path) -> None:
    path, etcd, began = tmp_path / "run.json", FakeEtcd(), time.monotonic()
    async with etcd.serving() as endpoint:
        process = await trio.lowlevel.open_process(
            [
                *(sys.executable, "-m", "bench", "put", "--endpoints", endpoint, "--protocol", "etcd"),
                *("--seconds", "3600", "--warmup", "0", "--json", str(path)),
            ]
        )
        with trio.fail_after(BOUND_S):
            await etcd.first_put.wait()
            os.kill(process.pid, signal.SIGINT)
            assert await process.wait() == 0
    document = json.loads(path.read_text())
    check_schema(document, interrupted=True)
    # Its one client may have had a put in flight.
    assert etcd.puts - 1 <= document["operations"] <= etcd.puts
    assert document["duration_s"] <= time.monotonic() - began


@pytest.mark.processes
async def test_a_generator_process_that_dies_ends_the_run_with_its_exit_status() -> None:
    etcd = FakeEtcd()
    async with etcd.serving() as endpoint:
        process = await trio.lowlevel.open_process(
            [
                *(sys.executable, "-m", "bench", "put", "--endpoints", endpoint, "--protocol", "etcd"),
                *("--seconds", "3600", "--warmup", "0"),
            ],
            stderr=-1,
        )
        assert process.stderr is not None
        with trio.fail_after(BOUND_S):
            await etcd.first_put.wait()
            tasks = Path(f"/proc/{process.pid}/task").glob("*/children")
            (generator,) = [int(pid) for task in tasks for pid in task.read_text().split()]
            os.kill(generator, signal.SIGKILL)
            complaint = b""
            while chunk := await process.stderr.receive_some():
                complaint += chunk
            assert await process.wait() == 1
        await process.stderr.aclose()
    assert b"a generator process was killed by SIGKILL" in complaint


@pytest.mark.processes
@pytest.mark.parametrize(("clients", "puts"), [(4, [2, 2]), (1, [4, 0])])
async def test_all_endpoints_are_loaded_unless_it_says_otherwise(clients: int, puts: list[int]) -> None:
    servers = FakeEtcd(), FakeEtcd()
    async with servers[0].serving() as one, servers[1].serving() as other:
        flags = f"--endpoints={one},{other} --protocol=etcd --clients={clients} --total=4 --warmup=0"
        _, _, complaint = await bench("put", *flags.split())
    assert ([server.puts for server in servers], "--connections 2" in complaint) == (puts, 0 in puts)
