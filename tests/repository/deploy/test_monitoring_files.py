"""Prometheus configurations, alert rules and the dashboard are valid and use metrics that exist."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from bench.clusters import process
from bench.clusters.readiness import until_healthy
from clientctl.tools.backup.uploader.status import Status
from raftd.shared.ports import PortGuard
from tests.repository.deploy.stack import DEPLOY
from tests.support.http import get
from tests.support.waiting import BOUND_S

pytestmark = [pytest.mark.processes]

PROMETHEUS = DEPLOY / "prometheus"
DASHBOARD = json.loads((DEPLOY / "grafana" / "raftd.json").read_text())
ALERTS = (PROMETHEUS / "alerts.yml").read_text()
METRIC = re.compile(r"\b(?:etcd|grpc_server|raftd|proxyd|process)_[a-z0-9_]+\b|\bup\b")


@pytest.mark.needs("promtool")
@pytest.mark.parametrize(
    "command",
    [
        ("check", "rules", "alerts.yml"),
        ("test", "rules", "alerts_test.yml"),
        ("check", "config", "prometheus.yml"),
        ("check", "config", "--agent", "agent.yml"),
    ],
)
def test_promtool_accepts_the_files(command: tuple[str, ...]) -> None:
    done = subprocess.run(["promtool", *command], cwd=PROMETHEUS, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "SUCCESS" in done.stdout


def expressions() -> Iterator[str]:
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            yield target["expr"]
    yield from (line for line in ALERTS.splitlines() if not re.search("summary|runbook|alert|name|#", line))


async def scraped(directory: Path) -> set[str]:
    """Names of all metrics of a node and a proxy, including families without samples yet."""
    ports = PortGuard()
    client, peer, proxy, *monitored = (f"127.0.0.1:{ports.take_free()}" for _ in range(5))
    argvs = {
        "raftd": [
            "--name=n1",
            f"--data-dir={directory}/n1",
            f"--listen-client-urls=http://{client}",
            f"--listen-peer-urls=http://{peer}",
            f"--listen-metrics-urls=http://{monitored[0]}",
        ],
        "proxyd": [
            f"--endpoints={client}",
            f"--listen-addr={proxy}",
            f"--listen-metrics-urls=http://{monitored[1]}",
        ],
    }
    ports.close()
    running = [
        process.start([sys.executable, "-m", module, *arguments], directory / f"{module}.log")
        for module, arguments in argvs.items()
    ]
    try:
        with trio.fail_after(BOUND_S):
            await until_healthy(f"http://{proxy}")
            texts = [(await get(address, "/metrics")).text for address in monitored]
    finally:
        for each in running:
            await process.stop(each, BOUND_S)
    return {name for text in texts for name in re.findall(r"^(?:# TYPE )?(\w+)", text, re.MULTILINE)}


async def test_every_metric_that_is_shown_or_watched_exists(tmp_path: Path) -> None:
    there = await scraped(tmp_path) | {it.name for it in Status(print).metrics()}
    named = {name for expression in expressions() for name in METRIC.findall(expression)} - {"up"}
    assert len(named) > 30
    assert named - there == set()


def test_no_alert_fires_for_an_etcd_that_the_same_prometheus_scrapes():
    selectors = re.findall(r"\betcd_\w+(\{[^}]*\})?", ALERTS)
    assert set(selectors) == {'{job="raftd"}'}


def test_no_panel_shows_another_program():
    queries = " ".join(target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"])
    selectors = re.findall(r"\b(?:etcd_\w+|grpc_server_\w+|process_\w+|up\b)(\{[^}]*\})?", queries)
    assert selectors
    assert [it for it in selectors if not it.startswith("{job=")] == []
