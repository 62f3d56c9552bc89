"""Finds the conditions of a measurement: what the servers run on, and what else their machines did."""

import os
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import trio

from bench.generator.workload import Workload
from bench.model.cluster import Cluster, Server
from bench.model.measure import Machine
from clientctl.tools.members.cluster_status import ClusterStatus, fetch_cluster_status
from raftd.shared.pb.table_pb2 import ServerReport, ServerResources
from raftd.shared.settings.resources import own_resources

GENERATOR: Final = "the load generator"


class Reading(NamedTuple):
    """The servers' reports at one moment, and the CPU times of each server and the generator, by name."""

    status: ClusterStatus
    resources: dict[str, ServerResources]


async def take_reading(workload: Workload) -> Reading:
    async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
        status = await fetch_cluster_status(client, waits_for_down_servers=False)
    own = await trio.to_thread.run_sync(own_resources)
    times = os.times()
    own.process_cpu_s += times.children_user + times.children_system
    return Reading(status, resources_in(status) | {GENERATOR: own})


def _proxies(status: ClusterStatus) -> list[tuple[str, ServerReport]]:
    """Return each proxy's report with its name, or with its address if it has no name of its own."""
    names = Counter(report.name for report in status.proxies.values())
    return [
        (report.name if report.name and names[report.name] == 1 else f"proxy {endpoint}", report)
        for endpoint, report in sorted(status.proxies.items())
    ]


def _servers(status: ClusterStatus) -> Iterator[tuple[str, ServerReport]]:
    """Yield each server's name and report. Several proxyd processes behind one NGINX are numbered."""
    yield from ((name, report) for name, report in status.servers() if report.table.member_id)
    for name, answering in _proxies(status):
        reports = sorted([answering, *answering.siblings], key=lambda report: report.listen_address)
        for number, report in enumerate(reports, 1):
            yield f"{name} #{number}" if answering.siblings else name, report


def resources_in(status: ClusterStatus) -> dict[str, ServerResources]:
    """Return the figures of each server, and of the NGINX in front of proxies, by name."""
    resources = {name: report.resources for name, report in _servers(status)}
    for name, report in _proxies(status):
        if report.resources.HasField("nginx_cpu_s"):
            nginx = resources[f"NGINX at {name}"] = ServerResources()
            nginx.CopyFrom(report.resources)
            nginx.process_cpu_s = report.resources.nginx_cpu_s
    return resources


def described(status: ClusterStatus) -> Cluster:
    """Return the description of the cluster that is saved with a result."""
    nodes = [report.node for report in status.nodes.values()]
    return {
        "members": [member.name for member in status.members],
        "proxies": len(status.proxies),
        "nginx": any(report.resources.HasField("nginx_cpu_s") for report in status.proxies.values()),
        "releases": sorted({report.release for _, report in status.servers() if report.release}),
        "used_bytes": max((node.used_bytes for node in nodes), default=None),
        "sync_p99_ms": max((node.sync_us / 1000 for node in nodes), default=None),
        "round_trip_ms": max((node.round_trip_us / 1000 for node in nodes), default=None),
        "servers": [
            Server(
                name=name,
                cores=report.resources.cores,
                memory_bytes=report.resources.memory_bytes,
                compiled=report.resources.is_compiled if report.HasField("resources") else None,
            )
            for name, report in _servers(status)
        ],
    }


def machines(before: Reading, after: Reading) -> list[Machine]:
    """Return the share of each machine's CPU time that other programs used between two readings. A machine is
    left out if that is unknown, because one of its servers has stopped or restarted."""
    programs: dict[str, list[str]] = {}
    for name, resources in before.resources.items():
        if resources.machine:
            programs.setdefault(resources.machine, []).append(name)
    shares = []
    for machine, names in programs.items():
        pairs = [(before.resources[name], after.resources.get(name, ServerResources())) for name in names]
        if any(last.machine != machine or last.process_cpu_s < first.process_cpu_s for first, last in pairs):
            continue
        own_s = sum(last.process_cpu_s - first.process_cpu_s for first, last in pairs)
        first, last = pairs[0]
        other_s = max(0.0, last.machine_busy_s - first.machine_busy_s - own_s)
        if total_s := last.machine_total_s - first.machine_total_s:
            shares.append(Machine(programs=names, other_cpu_share=round(other_s / total_s, 3)))
    return shares
