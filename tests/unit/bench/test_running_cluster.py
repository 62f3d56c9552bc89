"""`bench` on a cluster that it has not started, and that has other people's keys."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial
from html.parser import HTMLParser
from pathlib import Path

import pytest
import trio

from bench.config import MEASURE_KEYS
from bench.generator.workload import Workload
from bench.live.leaders import Leader, Succession
from bench.live.observation import measured, observe
from bench.server_options import find_cluster
from bench.trials.outages import totals
from bench.trials.probe import Probe, Write
from bench.trials.trial import Trial
from clientctl.arguments import flags_and_toml
from clientctl.client import Client
from clientctl.connection.link import KV
from raftd.shared.pb import auth_pb2, rpc_pb2
from tests.integration.node.lifecycle.recoveries import crash, start
from tests.support.nodes.serving import serving
from tests.support.nodes.users import with_users
from tests.support.processes.commands import run
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench, refused

SHORT = ("--warmup", "0", "--timeout", str(BOUND_S))
ALL_KEYS = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


def test_the_cluster_is_found_as_clientctl_finds_it(tmp_path, monkeypatch):
    def found(**flags):
        endpoints, credentials = find_cluster(flags)
        return endpoints, credentials.user

    monkeypatch.setattr(flags_and_toml, "INSTALLED_FILE", str(machines := tmp_path / "clientctl.toml"))
    assert found() == (("127.0.0.1:2379",), "")
    machines.touch(0o600)
    machines.write_text('endpoints = "127.0.0.1:1"\r\nuser = "ann:secret"\r\n', encoding="utf-8-sig")
    assert found() == (("127.0.0.1:1",), "ann")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:2")
    assert found() == (("127.0.0.1:2",), "")
    monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(machines))
    assert found(endpoints=("127.0.0.1:3",)) == (("127.0.0.1:3",), "ann")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("failover --observe --fault kill", "--fault needs --dir"),
        ("failover --observe --dir . --fault kill --yes", "--fault cannot be used with --observe"),
        (
            "failover --endpoints 127.0.0.1:1 --nodes 5",
            "--nodes only applies to a cluster that raftd-bench starts",
        ),
        ("failover --dir . --fault partition", "only works on a cluster that this command starts"),
        ("failover --dir . --fault kill", "cluster.toml does not exist"),
        ("measure --fault kill --json -", "--fault needs --dir"),
        ("measure --local --endpoints 127.0.0.1:1 --json -", "--endpoints cannot be used with --local"),
        ("measure --local --failover --json -", "--failover cannot be used with --local"),
        ("measure --tls --json -", "--tls needs --local"),
        ("measure --min-rate 0.5 --json -", "is not in the range"),
        ("measure --p99 0 --json -", "is not in the range"),
        ("measure --dir . --endpoints 127.0.0.1:1 --json -", "--endpoints cannot be used with --dir"),
        (f"put --prefix {'x' * 81}", "at most 80 bytes"),
    ],
)
def test_flags_that_do_not_go_together(line, words):
    assert words in refused(*line.split())


@pytest.mark.slow
@pytest.mark.parametrize("command", ["mixed --total 20 --key-space 5", "watch --seconds 0.2"])
async def test_a_run_with_a_prefix_leaves_nothing_behind(tmp_path, command):
    async with with_users(tmp_path, "node") as (call, channel, _):
        await call("ann", rpc_pb2.PutRequest(key=b"a/key0000000001", value=b"mine"))
        before = (await call("root", ALL_KEYS)).kvs
        arguments = (*command.split(), *SHORT, "--endpoints", channel.address, "--user", "ann:of ann")
        status, _, complaint = await bench(*arguments, "--prefix", "b/")
        assert (status, "choose a --prefix that this user may write" in complaint) == (1, True)
        assert "The user ann may read and write the keys with the prefix 'a/'" in complaint
        readable = auth_pb2.Permission(permType="READ", key=b"r/", range_end=b"r0")
        await call("root", auth_pb2.AuthRoleGrantPermissionRequest(name="a", perm=readable))
        status, _, complaint = await bench(*arguments, "--prefix", "r/")
        assert (status, "and read the keys with the prefix 'r/'" in complaint) == (1, True), complaint
        status, _, complaint = await bench(*arguments, "--prefix", "a/")
        assert (status, f"Loading {channel.address}" in complaint) == (0, True), complaint
        status, _, complaint = await bench(*arguments)
        assert (status, "as ann, under a/bench-" in complaint) == (0, True), complaint
        assert (await call("root", ALL_KEYS)).kvs == before


@pytest.mark.slow
@pytest.mark.parametrize("command", ["failover", "measure --failover --json -"])
async def test_a_failover_of_the_configured_lone_node_is_refused(tmp_path, command):
    async with serving(tmp_path, 1) as members:
        environ = {"CLIENTCTL_ENDPOINTS": members.all[0].address}
        ended = await run(sys.executable, "-m", "bench", *command.split(), environ=environ)
    assert (ended.status, "needs three voting members, and this cluster has 1" in ended.stderr) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
@pytest.mark.parametrize("command", ["put", "get --key-space 1000000 --value-size 1", "measure --json -"])
async def test_an_interrupted_run_leaves_nothing_behind(tmp_path, command, number):
    async with serving(tmp_path, 1) as members, Client([members.all[0].address], timeout=BOUND_S) as client:
        argv = [sys.executable, "-m", "bench", *command.split(), "--seconds=1h", "--prefix=a/"]
        argv = ["env", "--default-signal", *argv, f"--endpoints={members.all[0].address}"]
        async with client.watch("a/", prefix=True) as events, trio.open_nursery() as nursery:
            options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "check": False}
            process = await nursery.start(partial(trio.run_process, argv, **options))
            await anext(aiter(events))
            process.send_signal(number)
        assert not (await client.get("a/", prefix=True, limit=1)).kvs


@pytest.mark.slow
@pytest.mark.parametrize("load", ["--clients 8", "--rate 1000"])
async def test_a_run_stops_before_the_space_runs_short(tmp_path, load):
    async with serving(tmp_path, 1, quota_backend_bytes=16 << 20) as members:
        flags = (*SHORT, f"--endpoints={members.all[0].address}", "--value-size=100000")
        status, output, complaint = await bench("put", *load.split(), *flags, "--seconds=1h")
        assert (status, "ended early: the run has used half of the cluster's" in output) == (0, True), (
            complaint
        )
        assert "clientctl del --prefix bench/" in complaint
        await members.all[0].put(b"key", bytes(1 << 20))
        status, _, complaint = await bench("get", *flags)
        assert (status, "the cluster has space for only" in complaint) == (1, True)


@pytest.mark.slow
async def test_the_suggested_command_deletes_the_keys_that_stay(tmp_path):
    async with serving(tmp_path, 1) as members:
        _, _, complaint = await bench("put", "--total=1", *SHORT, f"--endpoints={members.all[0].address}")
        command = shlex.split(re.search("To delete them: (.+)", complaint)[1])
        ended = await run(sys.executable, "-m", *command)
    assert (ended.status, ended.stdout) == (0, "1\n")


@pytest.mark.slow
async def test_a_run_without_any_success_fails(tmp_path):
    async with serving(tmp_path, 1) as members:
        flags = ("--warmup=0", "--seconds=0.2", "--timeout=0.000001", "--protocol=etcd")
        status, _, complaint = await bench("put", *flags, f"--endpoints={members.all[0].address}")
    assert (status, complaint.splitlines()[-1]) == (1, "Error: no operation succeeded")


class Tags(HTMLParser):
    def __init__(self, text):
        super().__init__()
        self.found = []
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        self.found += [tag, *dict(attributes)]


@pytest.mark.slow
async def test_the_whole_report(tmp_path):
    figures, page = tmp_path / "report.json", tmp_path / "report.html"
    async with serving(tmp_path, 1) as members:
        flags = (
            f"--endpoints={members.all[0].address}",
            "--seconds=0.1",
            f"--json={figures}",
            f"--html={page}",
        )
        status, output, complaint = await bench("measure", *flags)
        assert status == 0, complaint
        assert not (await members.all[0].call(KV["Range"], ALL_KEYS)).kvs
    document = json.loads(figures.read_text())
    assert {run["operation"] for run in document["runs"] if run["clients"] == 1} == {"put", "get"}
    assert list(document["throughput"]) == ["put", "get"]
    assert (document["interrupted"], document["cluster"]["members"]) == (False, ["n1"])
    assert "put, 100 per second" in output
    assert re.search(r"n1: \d+ cores?, [\d.]+ GiB, (compiled|plain Python)", page.read_text())
    assert [it["programs"] for it in document["machines"]] == [["n1", "the load generator"]]
    tags = Tags(page.read_text()).found
    assert (tags.count("figure"), {"src", "href", "script"} & set(tags)) == (2, set())
    assert "put, long run: ops/s" in (await bench("report", str(figures), str(figures)))[1]


@pytest.mark.slow
@pytest.mark.processes
async def test_a_local_report_has_a_failover_and_fails_below_the_minimum_rate(tmp_path):
    flags = ("--local", f"--data-dir={tmp_path}", "--seconds=0.1", "--trials=1", "--p99=0.001", "--json=-")
    status, output, complaint = await bench("measure", *flags, "--min-rate=1")
    assert (status, "Error: --min-rate 1 failed: " in complaint) == (1, True), complaint
    assert re.search(r"FAILED: the p99 of \S+ ms is above 0.001 ms\n  ok: no put failed", complaint)
    document = json.loads(output)
    assert (document["interrupted"], document["problems"], document["cluster"]["proxies"]) == (False, [], 1)
    assert document["faults"]["kill"]["summary_ms"]["unavailable"]["p50"] > 0
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.processes
async def test_a_local_server_that_exits_under_load_ends_the_report(tmp_path):
    argv = [sys.executable, "-m", "bench", "measure", "--local", f"--data-dir={tmp_path}", "--seconds=1h"]
    with subprocess.Popen(
        [*argv, "--value-size=1", "--json=-"], stderr=subprocess.PIPE, text=True
    ) as command:
        next(line for line in command.stderr if line.startswith("put, 100"))
        children = Path(f"/proc/{command.pid}/task/{command.pid}/children").read_text().split()
        (node,) = (pid for pid in children if b"--name\0n2" in Path(f"/proc/{pid}/cmdline").read_bytes())
        os.kill(int(node), signal.SIGKILL)
        assert f"Error: n2 (pid {node}) was killed by SIGKILL" in command.stderr.read()
    assert command.returncode == 1


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["session", "etcd"])
async def test_a_failover_that_somebody_else_causes(tmp_path, protocol):
    async with serving(tmp_path, 3) as members, trio.open_nursery() as nursery:
        by_name, failed, trials = {it.configuration.name: it for it in members.all}, [], []

        class Operator:
            def fail(self, leader, fault):
                failed.append(leader.name)
                nursery.start_soon(crash, by_name[leader.name])

            def heal(self, leader):
                nursery.start_soon(start, members, by_name[leader.name])

        endpoints = tuple(it.address for it in members.all)
        workload = Workload("put", endpoints, protocol, total=1, rate=50, timeout_s=BOUND_S)
        await observe(workload, Operator(), ["kill"], 2, lambda _, trial: trials.append(trial))
    assert [trial.leader for trial in trials] == failed
    assert failed[0] != failed[1]
    for trial in trials:
        assert trial.findings.problems == []
        assert trial.findings.acknowledged > 0 < trial.unavailable


def test_only_the_outage_around_the_change_of_leader_counts():
    """The writes stall from 2 to 7 s while the person gets ready, and from 20 to 20.5 s for the election."""
    ends = [ms / 1000 for ms in range(0, 22_000, 10) if not (2000 < ms < 7000 or 20_000 < ms < 20_500)]
    write = Write(b"k", b"v", 0, revision=1)
    probe = Probe(None, 100, b"", writes=[replace(write, sent=end - 0.001, ended=end) for end in ends])
    succession = Succession(None, Leader(1, 1, "n1", "", True))
    succession.lost_at, succession.replaced_at = 20.3, 20.45
    trial = measured(Trial(1, "n1"), probe, succession)
    assert (trial.detected, trial.elected, trial.unavailable, trial.longest_wait) == (300, 450, 500, 1)
    trial.findings.acknowledged = len(ends)
    shown_s = (trial.acknowledged_at[-1] - trial.acknowledged_at[0]) / 1000
    assert totals([trial])["ops_per_s"] == pytest.approx(100 * (shown_s - 0.49) / shown_s, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "writes", "number"),
    [
        *(("put --warmup=0 --seconds=1h", 3, name) for name in ("INT", "TERM", "HUP", "QUIT", "USR1")),
        ("watch --warmup=0 --seconds=1h", 3, "TERM"),
        ("kubernetes --nodes=0 --pods=1 --seconds=1h", 3, "TERM"),
        ("measure --seconds=0.3", MEASURE_KEYS + 100, "HUP"),
    ],
)
async def test_results_survive_repeated_signals_and_a_lost_terminal(tmp_path, command, writes, number):
    async with serving(tmp_path, 1) as members, Client([members.all[0].address], timeout=BOUND_S) as client:
        argv = [sys.executable, "-m", "bench", *command.split(), "--prefix=a/", "--json=run.json"]
        argv = ["env", "--default-signal", *argv, f"--endpoints={members.all[0].address}"]
        screen, terminal = os.openpty()
        async with client.watch("a/", prefix=True) as events, trio.open_nursery() as nursery:
            options = {"stdout": terminal, "stderr": terminal, "check": False, "cwd": tmp_path}
            process = await nursery.start(partial(trio.run_process, argv, **options))
            os.close(terminal)
            with trio.fail_after(BOUND_S):
                for _ in range(writes):
                    await anext(events)
                os.close(screen)
                process.send_signal(signal.Signals[f"SIG{number}"])
                while (event := await anext(events)).type == event.PUT:
                    pass
            process.send_signal(signal.Signals[f"SIG{number}"])
        assert not (await client.get("a/", prefix=True, limit=1)).kvs
    assert json.loads((tmp_path / "run.json").read_text())["interrupted"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["session", "etcd", "grpcio"])
async def test_the_cluster_has_counted_the_same_writes(tmp_path, protocol):
    async with serving(tmp_path, 1) as members:
        flags = f"--protocol={protocol} --clients=6 --processes=2 --total=9 --warmup=0.2 --timeout={BOUND_S}"
        _, output, _ = await bench("put", *flags.split(), "--json=-", f"--endpoints={members.all[0].address}")
        revision = (await members.all[0].call(KV["Range"], ALL_KEYS)).header.revision
    figures = json.loads(output)
    assert (figures["operations"], figures["warmup_operations"]) == (9, revision - 1 - 9)
    assert figures["ops_per_s"] * figures["duration_s"] == pytest.approx(9, rel=0.01)
    assert figures["cluster"]["members"] == ["n1"]
