"""Measures failovers that somebody else causes: writes steadily, waits for another leader, and checks every
write. The moment of the fault is not known here, so a trial's times count from the last write before it."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

import click
import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed
from bench.generator.operations import Writer
from bench.generator.workload import Workload
from bench.live.leaders import Leader, Succession, leader_of_whole_cluster
from bench.live.space import check_space, writes_allowed
from bench.trials.probe import Probe, Write
from bench.trials.series import run_trials
from bench.trials.trial import Trial, measure_writes, round_robin
from bench.trials.version_check import Version, check
from clientctl.client import Client
from clientctl.errors import KeyValueError

OBSERVED = "observed"
"""Takes the place of a fault's name if a person causes it."""
CUE = "cue: "
"""The prefix of the lines that `Cues` prints."""


class Operator(Protocol):
    """The person or program that makes the leader fail, and brings it back."""

    def fail(self, leader: Leader, fault: str) -> None: ...

    def heal(self, leader: Leader) -> None: ...


class Person:
    def fail(self, leader: Leader, fault: str) -> None:
        how = "its service or its machine"
        if leader.address.partition("://")[2].startswith(config.LOOPBACK):
            how = "its process"
        elif leader.is_raftd:
            how += (
                f" (on that machine: sudo systemctl kill --kill-who=main --signal=KILL raftd@{leader.name})"
            )
        text = f"The leader is {leader.name}, at {leader.address}. Now stop {how}."
        click.echo(text, err=True)

    def heal(self, leader: Leader) -> None:
        click.echo(
            f"Another member is now the leader. Start {leader.name} again, unless it restarts by itself.",
            err=True,
        )


class Cues:
    """Requests each fault and its repair by printing a line on standard error. The `raftd-bench` that has
    started this one over SSH reads these lines, and carries them out."""

    def fail(self, leader: Leader, fault: str) -> None:
        click.echo(CUE + json.dumps([leader.name, fault]), err=True)

    def heal(self, leader: Leader) -> None:
        click.echo(CUE + json.dumps([leader.name, ""]), err=True)


async def observe(
    workload: Workload,
    operator: Operator,
    faults: Sequence[str],
    trials: int,
    on_trial: Callable[[str, Trial], None],
) -> None:
    """Run this many trials of each fault. `workload` has the servers, the rate and a prefix that nobody else
    uses. Raises ClusterFailed or NoServer."""
    routes = [workload.endpoints]
    if workload.protocol != "session":  # etcd's own client uses all endpoints in turn
        routes = [(endpoint,) for endpoint in workload.endpoints]
    async with (
        workload.credentials.client(workload.endpoints, workload.timeout_s) as client,
        round_robin(workload, routes) as connection,
    ):
        for fault in faults:
            target = _Observation(workload, operator, fault, client, connection)
            await run_trials({fault: target}, trials, on_trial)


@dataclass(frozen=True, slots=True)
class _Observation:
    """The trials of one fault, which `operator` causes."""

    workload: Workload
    operator: Operator
    fault: str
    client: Client
    connection: Writer

    async def until_ready(self) -> Leader:
        """Wait until all members follow one leader, and return that leader. Raises ClusterFailed."""
        missing = ""
        with trio.move_on_after(config.OBSERVATION_WAIT_S):
            while isinstance(leader_or_reason := await leader_of_whole_cluster(self.client), str):
                if leader_or_reason != missing:
                    click.echo(f"Waiting for {leader_or_reason}.", err=True)
                missing = leader_or_reason
                await trio.sleep(config.OBSERVATION_POLL_S)
            return leader_or_reason
        raise ClusterFailed(f"still waiting for {missing} after {config.OBSERVATION_WAIT_S:g} s")

    async def trial(self, number: int) -> Trial:
        assert self.workload.rate is not None
        prefix = b"%b%b/%d/" % (self.workload.key_prefix, self.fault.encode(), number)
        probe = Probe(self.connection, self.workload.rate, prefix, keys=None)
        leader = await self.until_ready()
        allowed_writes = await writes_allowed(self.workload)
        affordable_s = allowed_writes / probe.rate - config.FAILOVER_TRIAL_S
        check_space(int(2 * config.FAILOVER_TRIAL_S * probe.rate), allowed_writes, "lower --rate")
        succession = Succession(self.workload, leader)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe.run)
            async with trio.open_nursery() as following:
                following.start_soon(succession.run)
                await _wait_until_served(probe, 0.0)
                await trio.sleep(config.FAILOVER_LEAD_S)
                self.operator.fail(leader, self.fault)
                wait_s = min(config.OBSERVATION_WAIT_S, affordable_s)
                with trio.move_on_after(wait_s):
                    await succession.is_replaced.wait()
                following.cancel_scope.cancel()
            if not succession.is_replaced.is_set():
                raise ClusterFailed(f"no new leader replaced {leader.name} within {wait_s:.0f} s")
            await _wait_until_served(probe, succession.replaced_at)
            await trio.sleep(config.FAILOVER_TRAIL_S)
            probe.stop()
        self.operator.heal(leader)
        trial = measured(Trial(number, leader.name), probe, succession)
        trial.findings = check(probe.writes, await _read_stored_versions(self.client, probe.prefix))
        return trial


def measured(trial: Trial, probe: Probe, succession: Succession) -> Trial:
    """Fill in the figures of the outage that belongs to the change of leader."""
    lost_at = succession.lost_at or succession.replaced_at
    began, ended = _outage(probe.writes, lost_at, succession.replaced_at)

    def since(moment: float) -> float:
        return round(max(0.0, moment - began) * 1000, 3)

    trial.detected, trial.elected = since(lost_at), since(succession.replaced_at)
    trial.unavailable = trial.first_success = since(ended)
    measure_writes(trial, probe, began)
    trial.acknowledged_at = [ms for ms in trial.acknowledged_at if ms >= -1000 * config.FAILOVER_LEAD_S]
    return trial


def _outage(writes: Sequence[Write], lost_at: float, replaced_at: float) -> tuple[float, float]:
    """Return the longest gap between acknowledgements around a change of leader. A stall while the person was
    still getting ready does not count."""
    moments = sorted(write.ended for write in writes if write.acknowledged)
    first = lost_at - config.FAILOVER_TRAIL_S
    last = replaced_at + config.FAILOVER_TRAIL_S
    gaps = [(begin, end) for begin, end in pairwise(moments) if end >= first and begin <= last]
    return max(gaps, key=lambda gap: gap[1] - gap[0])


async def _wait_until_served(probe: Probe, since: float) -> None:
    """Wait until one of the probe's writes has succeeded since the time `since`. Raises ClusterFailed."""
    with trio.move_on_after(config.FAILOVER_TRIAL_S):
        await probe.until_served_since(since)
        return
    reasons = "".join(f": {text}" for text, _ in probe.errors_since(since).most_common(1))
    raise ClusterFailed(f"no write succeeded within {config.FAILOVER_TRIAL_S:g} s{reasons}")


async def _read_stored_versions(client: Client, prefix: bytes) -> dict[bytes, list[Version]]:
    """Return the versions of each key, without reading its history, which the cluster may compact at any
    time. Each write has its own key, so a write that was applied twice shows as version 2. Raises
    ClusterFailed."""
    try:
        pairs = (await client.get(prefix, prefix=True, timeout=config.CLEANUP_S)).kvs
    except KeyValueError as error:
        raise ClusterFailed(f"the keys could not be read back: {error}") from None
    return {
        pair.key: [
            Version(version, pair.create_revision, pair.mod_revision, pair.value)
            for version in range(1, pair.version + 1)
        ]
        for pair in pairs
    }
