"""`bench growth` on two real clusters, with very few keys and few."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import trio

from bench.ranges.measurement import (
    OPERATIONS,
    TITLES,
)
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench, refused


def test_few_keys_are_fewer() -> None:
    assert "--few-keys 10 is not less than --keys 10" in refused("growth", "--keys", "10", "--few-keys", "10")


def test_flags_for_an_etcd_need_one() -> None:
    assert "are for --peer etcd" in refused("growth", "--peer-flags", "--election-timeout=300")


@pytest.mark.processes
async def test_both_clusters_are_filled_loaded_and_their_nodes_restarted(tmp_path: Path) -> None:
    path, page = tmp_path / "growth.json", tmp_path / "growth.md"
    status, output, complaint = await bench(
        *("growth", "--keys", "450", "--few-keys", "50", "--rounds", "1", "--seconds", "1"),
        *("--warmup", "0", "--clients", "4", "--restarts", "1", "--data-dir", str(tmp_path)),
        *("--operation", "put", "--operation", "get", "--operation", "restart"),
        *("--json", str(path), "--markdown", str(page)),
    )
    assert status == 0, complaint
    document = json.loads(path.read_text())
    assert (document["kind"], document["interrupted"], document["errors"]) == ("growth", False, {})
    assert [(run["task"], run["way"], run["keys"]) for run in document["runs"]] == [
        ("put", "few", 50),
        ("put", "many", 450),
        ("get", "few", 50),
        ("get", "many", 450),
    ]
    assert all(run["operations"] > 0 for run in document["runs"])
    assert document["ops_per_s"] == next(run["ops_per_s"] for run in document["runs"] if run["way"] == "many")
    assert document["latency_ms"]["p99"] > 0
    assert [(each["way"], each["node"]) for each in document["restarts"]] == [("few", "n1"), ("many", "n1")]
    assert all(0 < each["listening_ms"] <= each["serving_ms"] for each in document["restarts"])
    assert document["database_bytes"].keys() == {"few", "many"}
    assert "many : few" in output
    assert "| get, p99 in ms |" in page.read_text()
    assert "round 1/1: put, 450 keys" in complaint
    assert set(tmp_path.iterdir()) == {path, page}
    status, output, _ = await bench("report", str(path), str(path))
    assert status == 0
    assert "restart: many keys, serving p95 ms" in output


@pytest.mark.needs("etcd")
async def test_operations_on_all_keys_beside_an_etcd(tmp_path: Path) -> None:
    """What it refuses is shown: it takes no transaction of 100 puts here."""
    path = tmp_path / "growth.json"
    status, output, complaint = await bench(
        *("growth", "--keys", "300", "--few-keys", "5", "--rounds", "2", "--peer", "etcd"),
        *(argument for name in OPERATIONS for argument in ("--operation", name)),
        *("--peer-flags", "--max-txn-ops=99", "--data-dir", str(tmp_path), "--json", str(path)),
    )
    assert status == 0, complaint
    document = json.loads(path.read_text())
    assert (document["runs"], document["restarts"], document["interrupted"]) == ([], [], False)
    times = {(run["operation"], run["server"], run["keys"]): run["ms"] for run in document["ranges"]}
    done = {(name, *where) for name in TITLES for where in (("raftd", 5), ("etcd", 5), ("raftd", 300))}
    assert times.keys() == done | {("load", "etcd", 300)}
    assert all(times[name] > 0 for name in done)
    refusal = "INVALID_ARGUMENT: etcdserver: too many operations in txn request"
    assert f"load by transactions of 100 puts, etcd, 300 keys: {refusal}" in output
    assert [run["round"] for run in document["ranges"] if run["operation"] == "count"] == [1, 1, 2, 2, 1, 2]
    assert {(each["server"], each["keys"]) for each in document["memory"]} == {
        *(("raftd", 5), ("etcd", 5), ("raftd", 300))
    }
    assert all(each["resident_bytes"] >= each["proportional_bytes"] > 0 for each in document["memory"])
    assert set(tmp_path.iterdir()) == {path}
    status, output, _ = await bench("report", str(path), str(path))
    assert status == 0
    assert "count a prefix: raftd, many keys, ms" in output


@pytest.mark.processes
async def test_ctrl_c_leaves_the_finished_figures(tmp_path: Path) -> None:
    path = tmp_path / "growth.json"
    process = await trio.lowlevel.open_process(
        [
            *(sys.executable, "-m", "bench", "growth", "--operation", "count", "--keys", "100000000"),
            *("--few-keys", "5", "--rounds", "1", "--data-dir", str(tmp_path), "--json", str(path)),
        ],
        stderr=-1,
    )
    assert process.stderr is not None
    complaint = b""
    with trio.fail_after(BOUND_S):
        while b"raftd, 100,000,000 keys" not in complaint:
            complaint += await process.stderr.receive_some()
        for _ in range(2):  # as `timeout` does
            os.kill(process.pid, signal.SIGINT)
        while await process.stderr.receive_some():
            pass
        assert await process.wait() == 0
    await process.stderr.aclose()
    document = json.loads(path.read_text())
    assert document["interrupted"]
    assert [(run["operation"], run["keys"]) for run in document["ranges"]] == [("load", 5), ("count", 5)]
    assert set(tmp_path.iterdir()) == {path}
