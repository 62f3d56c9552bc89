"""The options and the result that the three modes of `failover` share."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from bench.generator.workload import Protocol
from bench.live.observation import OBSERVED
from bench.live.options import LiveOptions
from bench.model.cluster import Cluster
from bench.model.common import Heading
from bench.model.failover import FailoverDocument, FailoverFlags, PeerFailovers
from bench.trials.faults import FAULTS
from bench.trials.outages import failover_figures, totals
from bench.trials.trial import Trial


class Options(LiveOptions):
    local: bool
    observe: bool
    wanted: str
    nodes: int
    proxies: int
    protocol: Protocol
    rate: float
    timeout_s: float
    cluster_directory: Path | None
    directory: Path | None
    seed: int
    tls: bool
    round_trip_ms: float | None
    peer: str | None


class Outcome(NamedTuple):
    """The results, and the failure that has cut them short, if any."""

    document: FailoverDocument
    failure: str | None


def outcome(
    head: Heading[FailoverFlags],
    finished_trials: Mapping[str, Sequence[Trial]],
    failure: str | None,
    peer: PeerFailovers | None = None,
    cluster: Cluster | None = None,
) -> Outcome:
    """Summarize the finished trials of each planned fault. Raises ClickException if there is none."""
    if not (every_trial := [trial for trials in finished_trials.values() for trial in trials]):
        raise click.ClickException(failure or "interrupted before the first trial finished")
    faults = {
        fault: failover_figures(finished_trials[fault])
        for fault in (*FAULTS, OBSERVED)
        if finished_trials.get(fault)
    }
    interrupted = len(every_trial) < head["flags"]["trials"] * len(finished_trials)
    return Outcome(
        {
            **head,
            **totals(every_trial),
            "faults": faults,
            "etcd": peer,
            "cluster": cluster,
            "interrupted": interrupted,
        },
        failure,
    )


def recorded_flags(flags: Options, fault: str, trials: int) -> FailoverFlags:
    return {
        "fault": fault,
        "trials": trials,
        "protocol": flags["protocol"],
        "rate": flags["rate"],
        "timeout_s": flags["timeout_s"],
    }
