"""The last checks of a run: leases end, replicas are equal, the history is right, the logs are clean."""

from functools import partial

from clientctl.connection.link import MAINTENANCE
from raftd.shared.pb.rpc_pb2 import HashKVRequest, RangeRequest
from tests.e2e.torture.clients import Stock
from tests.e2e.torture.cluster import Cluster, eventually
from tests.e2e.torture.load import recorded
from tests.e2e.torture.report import Report
from tests.e2e.torture.requests import ALL_KEYS
from tests.e2e.torture.watchers import Watchers
from tests.harness.histories.check import check

DAMAGE = "damaged"
"""A word of the errors that only a fault which takes synced data may cause."""
COUNTED_EVENTS = ("fetching a snapshot", "the data is damaged: asking to rejoin the cluster as a new member")


async def settle(cluster: Cluster, watchers: Watchers) -> None:
    """After the load: wait for the end of all leases, read everything at each node, and compare them."""
    operator, report = cluster.operator, cluster.report

    async def has_no_leases() -> bool:
        return not (await operator.leases()).leases

    async def have_one_hash() -> bool:
        request = HashKVRequest(revision=revision)
        replies = [await cluster.ask(node, MAINTENANCE["HashKV"], request) for node in cluster.nodes]
        return len({reply.hash for reply in replies}) == 1

    async def has_all_events() -> bool:
        return watchers.revision >= revision

    await eventually("the end of all leases", has_no_leases)
    for node in cluster.nodes:
        with Stock(node.address, cluster.tls) as stock:
            read = partial(recorded, report, f"grpcio@{node.name}", stock.send, RangeRequest(**ALL_KEYS))
            revision = (await eventually(f"all keys of {node.name}", read)).header.revision
    await eventually("equal hashes of all nodes", have_one_hash)
    await eventually(f"the events up to revision {revision}", has_all_events)


def judge_history(report: Report) -> None:
    verdict = check(report.history, report.events)
    report.problems += verdict.problems
    report.counts.update(f"calls: {call.outcome.value}" for call in report.history.calls)
    report.counts.update(
        {
            "revisions of answered writes": verdict.answered_writes,
            "revisions of unanswered writes": verdict.unanswered_writes,
            "revisions of ended leases": verdict.ended_leases,
            "watches": len(report.history.watches),
            "events watched": sum(len(watch.events) for watch in report.history.watches),
        }
    )


def judge_logs(cluster: Cluster) -> None:
    """Find tracebacks, and damage that no fault explains."""
    report = cluster.report
    for machine in cluster.machines:
        machine.read_log()
        for line in machine.logged:
            event = line["event"]
            if "Traceback" in str(line) or (DAMAGE in event and not machine.has_lost_data):
                report.problems.append(f"{machine.name} logs {line}")
            if event in COUNTED_EVENTS:
                report.counts[f"logged '{event}'"] += 1
    report.counts["terms with a leader"] = len(report.leaders)
