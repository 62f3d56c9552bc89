"""The failover benchmark on a real cluster: two trials, every milestone seen, every write checked."""

import json
from pathlib import Path
from typing import Any

import pytest

from bench.trials.timeline import MILESTONES
from tests.support.processes.cluster import running_cluster
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench


def check_trials(document: Any, fault: str) -> None:
    """Every milestone was seen, after the fault. A proxy may log a new leader before that node gets a core to
    log its election, so only the order of the leader's own steps is certain."""
    for trial in document["faults"][fault]["trials"]:
        assert all(trial[f"{name}_ms"] >= 0 for name in MILESTONES), trial
        assert trial["elected_ms"] <= trial["first_commit_ms"]


@pytest.mark.processes
@pytest.mark.parametrize("fault", ["kill", pytest.param("partition", marks=pytest.mark.needs("root", "ip"))])
async def test_a_leader_fails_and_no_write_is_lost(fault: str, tmp_path: Path) -> None:
    """Hazards 82 and 87: unknown is not undone, and repeated is not done twice."""
    path, page = tmp_path / "failover.json", tmp_path / "failover.md"
    status, output, complaint = await bench(
        *("failover", "--fault", fault, "--trials", "2", "--data-dir", str(tmp_path)),
        *("--timeout", str(BOUND_S), "--json", str(path), "--markdown", str(page)),
    )
    assert status == 0, complaint
    document = json.loads(path.read_text())
    assert document["kind"] == "failover"
    assert document["problems"] == []
    assert document["errors"] == {}
    assert document["acknowledged"] > 0
    check_trials(document, fault)
    assert "no acknowledged write lost, none applied twice" in output
    # The cluster has gone, and its directory with it.
    assert set(tmp_path.iterdir()) == {path, page}
    assert f"|  | {fault} |" in page.read_text()


@pytest.mark.processes
async def test_all_faults_that_are_possible_are_one_run(tmp_path: Path) -> None:
    """On a cluster of somebody else's nothing can be cut off."""
    json_path, directory = tmp_path / "all.json", tmp_path / "cluster"
    async with running_cluster(directory):
        status, output, complaint = await bench(
            *("failover", "--fault", "all", "--trials", "1", "--cluster", str(directory)),
            *("--timeout", str(BOUND_S), "--json", str(json_path)),
        )
    assert status == 0, complaint
    assert "skipping partition: it only works on a cluster that this command starts" in complaint
    document = json.loads(json_path.read_text())
    assert list(document["faults"]) == ["kill", "term", "pause"]
    for fault in document["faults"]:
        check_trials(document, fault)
    parts = [its["acknowledged"] for its in document["faults"].values()]
    assert 0 < min(parts) <= sum(parts) == document["acknowledged"]
    assert set(document) >= {"ops_per_s", "latency_ms", "errors"}
    assert output.splitlines()[3].split() == ["kill", "stop", "freeze"]
    status, output, _ = await bench("report", str(json_path), str(json_path))
    assert status == 0
    assert "freeze: unavailable p95, ms" in output


@pytest.mark.processes
async def test_a_cluster_forms_and_fails_over_across_long_links(tmp_path):
    path = tmp_path / "failover.json"
    status, _, complaint = await bench(
        *("failover", "--round-trip", "150", "--tls", "--trials", "1", "--data-dir", str(tmp_path)),
        *("--timeout", str(BOUND_S), "--json", str(path)),
    )
    assert status == 0, complaint
    document = json.loads(path.read_text())
    assert (document["problems"], document["errors"]) == ([], {})
    assert document["latency_ms"]["p50"] >= 150


@pytest.mark.needs("etcd")
async def test_etcd_gets_the_same_fault_and_a_column_of_its_own(tmp_path):
    path = tmp_path / "failover.json"
    status, output, complaint = await bench(
        *("failover", "--peer", "etcd", "--tls", "--trials", "1", "--data-dir", str(tmp_path)),
        *("--json", str(path)),
    )
    assert status == 0, complaint
    etcd = json.loads(path.read_text())["etcd"]
    assert etcd["faults"]["kill"]["trials"][0]["leader"].startswith("e")
    assert f"kill, etcd {etcd['version']}" in output
