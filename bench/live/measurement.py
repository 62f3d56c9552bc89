"""The sequence of `raftd-bench measure`: the cluster's description, the loads, and the failovers."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from bench.generator.workload import Workload
from bench.live.conditions import described, machines, take_reading
from bench.live.leaders import check_survives_failure
from bench.live.loads import Loads
from bench.live.space import writes_allowed
from bench.live.workspace import announce_and_probe, choose_prefix, in_workspace
from bench.model.measure import MeasureDocument
from bench.trials.outages import failover_figures, report_trial
from bench.trials.trial import Trial

type OnTrial = Callable[[str, Trial], None]
"""Takes the name of a fault, and a finished trial."""


class Failovers(NamedTuple):
    """The failover part of a measurement: `run` does `trials` trials of each fault."""

    run: Callable[[Workload, OnTrial], Awaitable[None]]
    trials: int


async def measure_cluster(
    workload: Workload,
    document: MeasureDocument,
    failovers: Failovers | None,
    *,
    prefix: str | None,
    may_switch_protocol: bool,
) -> None:
    """Add each result to `document` as soon as it is known. A signal ends the run early. Raises NoServer,
    LoadFailed or ClusterFailed."""
    workload = await choose_prefix(workload, prefix)
    workload = await announce_and_probe(workload, may_switch_protocol=may_switch_protocol)
    document["flags"]["protocol"] = workload.protocol
    if failovers:
        await check_survives_failure(workload)

    async def all_steps() -> None:
        before = await take_reading(workload)
        document["cluster"] = described(before.status)
        await Loads(workload, document, await writes_allowed(workload)).run()
        document["machines"] = machines(before, await take_reading(workload))
        if failovers:
            await _fail_leaders(workload, document, failovers)
        document["interrupted"] = False

    await in_workspace(workload, all_steps)


async def _fail_leaders(workload: Workload, document: MeasureDocument, failovers: Failovers) -> None:
    done: dict[str, list[Trial]] = {}

    def on_trial(fault: str, trial: Trial) -> None:
        report_trial(fault, trial, failovers.trials)
        done.setdefault(fault, []).append(trial)
        document["faults"][fault] = failover_figures(done[fault])

    await failovers.run(workload, on_trial)
