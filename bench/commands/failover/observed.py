"""`failover --observe`: measures a running cluster, whose leader somebody else fails."""

from functools import partial

import trio

from bench.clusters.cluster_under_test import ClusterFailed
from bench.commands.failover.outcome import Options, Outcome, outcome, recorded_flags
from bench.flags import first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.workload import Workload
from bench.live.conditions import described, take_reading
from bench.live.leaders import check_survives_failure
from bench.live.observation import observe
from bench.live.options import flags_on_command_line, operator_of, refuse_if_typed
from bench.live.workspace import announce_and_probe, choose_prefix, in_workspace
from bench.results.document import heading
from bench.server_options import find_cluster
from bench.trials.outages import report_trial
from bench.trials.trial import Trial
from clientctl.tools.members.cluster_status import ClusterStatus


def observed(flags: Options) -> Outcome:
    """Write to a running cluster while somebody else fails its leader."""
    refuse_if_typed(
        "needs --dir, the directory of `clientctl setup`; without it, you have to cause the faults yourself",
        "wanted",
        "yes",
    )
    endpoints, credentials = find_cluster(flags)
    operator, faults = operator_of(flags["cues"])
    trials = flags["trials"] or 1
    recorded = recorded_flags(flags, ",".join(faults), trials)
    recorded["endpoints"] = endpoints
    workload = Workload(
        "put",
        endpoints,
        flags["protocol"],
        total=1,
        rate=flags["rate"],
        timeout_s=flags["timeout_s"],
        **credentials._asdict(),
    )
    finished_trials: dict[str, list[Trial]] = {fault: [] for fault in faults}

    def on_trial(fault: str, trial: Trial) -> None:
        finished_trials[fault].append(trial)
        report_trial(fault, trial, trials)

    head = heading("failover", recorded, None)
    cluster = described(ClusterStatus())

    async def run() -> None:
        final_workload = await choose_prefix(workload, flags["prefix"])
        final_workload = await announce_and_probe(
            final_workload, may_switch_protocol=not flags_on_command_line("protocol")
        )
        recorded["protocol"] = final_workload.protocol
        await check_survives_failure(final_workload)
        cluster.update(described((await take_reading(final_workload)).status))
        await in_workspace(
            final_workload, partial(observe, final_workload, operator, faults, trials, on_trial)
        )

    failure = None
    try:
        trio.run(run)
    except* (ClusterFailed, NoServer) as failures:
        failure = first_error(failures)
    return outcome(head, finished_trials, failure, cluster=cluster)
