"""Runs the loads and failovers of `raftd-bench measure`."""

import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from bench import config
from bench.generator.figures import load_figures
from bench.generator.preload import fill
from bench.generator.processes import LoadResult, generate
from bench.generator.progress import StepProgress
from bench.generator.recorder import Interval
from bench.generator.workload import Operation, Workload
from bench.live.conditions import described, machines, take_reading
from bench.live.leaders import check_survives_failure
from bench.live.observation import Operator, observe
from bench.live.rate_search import RateSearch
from bench.live.space import check_space, writes_allowed
from bench.live.workspace import announce_and_probe, choose_prefix, in_workspace
from bench.model.measure import MeasureDocument, Search, Step
from bench.statistics import milliseconds, percentile
from bench.tables import counted
from bench.trials.outages import failover_figures, report_trial
from bench.trials.trial import Trial

_OPERATIONS: Final[tuple[Operation, ...]] = ("put", "get")
_SLOW_SHARE: Final = 0.01
"""This share of the operations may exceed a bound on the p99."""


@dataclass(frozen=True, slots=True)
class Failovers:
    """`operator` causes each of `faults`, `trials` times."""

    operator: Operator
    faults: Sequence[str]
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
        document["cluster"] = described(before.survey)
        await _Loads(workload, document, await writes_allowed(workload)).run()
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

    steady = replace(workload, rate=config.FAILOVER_RATE, value_size=config.FAILOVER_VALUE_BYTES)
    await observe(steady, failovers.operator, failovers.faults, failovers.trials, on_trial)


class _Loads:
    """For puts and for gets: a light load, closed loops with more and more clients, and the search for the
    sustainable rate. Together they write at most `writes_max` times."""

    def __init__(self, workload: Workload, document: MeasureDocument, writes_max: int) -> None:
        assert workload.seconds is not None
        self._workload, self._document = workload, document
        self._bound_ms = document["flags"]["p99_ms"]
        self._step_s = workload.seconds
        self._light_s = self._stretched(config.MEASURE_LIGHT_S)
        self._confirmation_s = self._stretched(config.SEARCH_CONFIRMATION_S)
        cores = len(os.sched_getaffinity(0))
        if document["flags"].get("local"):
            cores = max(1, cores // 2)  # the servers need the others
        self._processes = min(cores, config.MEASURE_PROCESSES_MAX)
        check_space(2 * workload.key_space, writes_max, "lower --value-size")
        self._writes_per_step = int((writes_max - workload.key_space) * config.MEASURE_STEP_SPACE_SHARE)
        self._writes_left = writes_max - workload.key_space - self._writes_per_step  # kept for the failovers
        self._progress = StepProgress(0.0)

    def _stretched(self, full_s: float) -> float:
        """Return the length of a long step: `full_s`, scaled down if --seconds is below its default."""
        return max(self._step_s, full_s * min(1.0, self._step_s / config.MEASURE_STEP_S))

    def _estimate_s(self, seconds: float) -> float:
        return self._workload.warmup_s + seconds + config.MEASURE_STEP_EXTRA_S

    async def run(self) -> None:
        steps = len(config.MEASURE_CLIENTS) + config.SEARCH_USUAL_PROBES
        each_s = steps * self._estimate_s(self._step_s) + self._estimate_s(self._confirmation_s)
        await fill(self._workload)
        try:
            self._progress.expect(len(_OPERATIONS) * (self._estimate_s(self._light_s) + each_s))
            for operation in _OPERATIONS:
                await self._light_load(replace(self._workload, operation=operation))
            for done, operation in enumerate(_OPERATIONS):
                self._progress.expect((len(_OPERATIONS) - done) * each_s)
                workload = replace(self._workload, operation=operation)
                await self._search(workload, await self._closed_loops(workload))
        finally:
            self._progress.close()

    async def _light_load(self, workload: Workload) -> None:
        rate, clients = config.MEASURE_LIGHT_RATE, config.COMPARE_OPEN_CLIENTS
        await self._step(replace(workload, rate=rate, clients=clients, seconds=self._light_s), 1)

    async def _closed_loops(self, workload: Workload) -> list[Step]:
        steps: list[Step] = []
        for clients in config.MEASURE_CLIENTS:
            if steps and _would_time_out(steps[-1], clients, workload.timeout_s):
                break
            processes = max(1, min(self._processes, clients // config.MEASURE_CLIENTS_PER_PROCESS))
            steps.append(await self._step(replace(workload, clients=clients), processes))
        return steps

    async def _step(self, workload: Workload, processes: int) -> Step:
        load = f"{workload.rate:g} per second" if workload.rate else counted(workload.clients, "client")
        workload = replace(workload, writes_max=self._writes_per_step)
        step = _figures(workload, await self._generate(load, workload, processes, self._progress.take))
        self._document["runs"].append(step)
        return step

    async def _search(self, workload: Workload, closed_loops: Sequence[Step]) -> None:
        search = Search(rate=None, is_finished=False, is_short_of_space=False, attempts=[])
        self._document["sustainable"][workload.operation] = search
        within_bound = [
            step["ops_per_s"] for step in closed_loops if (step["latency_ms"]["p99"] or 0.0) <= self._bound_ms
        ]
        rate = await RateSearch(
            probe=partial(self._attempt, search, workload, is_confirmation=False),
            confirm=partial(self._attempt, search, workload, is_confirmation=True),
            rate_max=partial(self._rate_max, search, workload),
        ).run(max(within_bound, default=closed_loops[0]["ops_per_s"]))
        search["rate"], search["is_finished"] = rate, True

    def _rate_max(self, search: Search, workload: Workload) -> float:
        """Return the highest rate whose confirmation would leave enough space for another."""
        if workload.operation == "get":
            return config.RATE_MAX
        affordable = self._writes_left / (2 * (workload.warmup_s + self._confirmation_s))
        passed = max(
            (attempt["rate"] or 0.0 for attempt in search["attempts"] if attempt["passed"]), default=0.0
        )
        search["is_short_of_space"] = affordable < max(
            config.SEARCH_RATE_MIN, passed * config.SEARCH_PRECISION
        )
        return min(affordable, config.RATE_MAX)

    async def _attempt(
        self, search: Search, workload: Workload, rate: float, *, is_confirmation: bool
    ) -> bool:
        """Offer `rate`, and return whether it held.

        A probe may have as many slow operations as a whole confirmation. Otherwise, one pause that a long run
        absorbs would fail it. Either ends as soon as it has failed, which spares the cluster an overload.
        """
        seconds = self._confirmation_s if is_confirmation else self._step_s
        slow_max, slow, stop = _SLOW_SHARE * rate * self._confirmation_s, 0, trio.Event()

        def on_interval(interval: Interval) -> None:
            nonlocal slow
            self._progress.take(interval)
            slow += interval.slow
            if interval.errors or slow > slow_max:
                stop.set()

        # With this many clients, an operation waits for a free one only if the bound is missed anyway.
        clients = math.ceil(config.SEARCH_CLIENTS_MARGIN * rate * self._bound_ms / 1000)
        clients = min(max(clients, config.SEARCH_CLIENTS_MIN), config.OPEN_LOOP_CLIENTS_MAX)
        workload = replace(workload, rate=rate, clients=clients, seconds=seconds, slow_ms=self._bound_ms)
        load = f"{'confirming' if is_confirmation else 'trying'} {rate:,.0f} per second"
        result = await self._generate(load, workload, self._processes, on_interval, stop)
        step, latencies = _figures(workload, result), result.recording.latencies()
        share = 1 - _SLOW_SHARE * self._confirmation_s / seconds
        passed = (
            not (result.interrupted or step["errors"] or step["warmup_errors"])
            and bool(latencies)
            and _has_kept_up(workload, result.recording.completed_in_window, latencies[0] / 1e9)
            and milliseconds(percentile(latencies, share)) <= self._bound_ms
        )
        search["attempts"].append({**step, "is_confirmation": is_confirmation, "passed": passed})
        return passed

    async def _generate(
        self,
        load: str,
        workload: Workload,
        processes: int,
        on_interval: Callable[[Interval], None],
        stop: trio.Event | None = None,
    ) -> LoadResult[None]:
        assert workload.seconds is not None
        self._progress.step(f"{workload.operation}, {load}", self._estimate_s(workload.seconds))
        workload = workload.with_default_connections(processes)
        result = await generate(workload, processes, sample=lambda: None, on_interval=on_interval, stop=stop)
        if workload.operation == "put":
            recording = result.recording
            self._writes_left -= recording.warmup + recording.warmup_errors.total() + len(recording.kinds)
        return result


def _figures(workload: Workload, result: LoadResult[None]) -> Step:
    what = workload.operation
    return {"operation": what, "clients": workload.clients, "rate": workload.rate, **load_figures(result)}


def _has_kept_up(workload: Workload, answers: int, fastest_s: float) -> bool:
    """True if the answers came at the offered rate. Below a generous bound, a queue could grow unnoticed."""
    assert workload.rate is not None
    assert workload.seconds is not None
    before_first_answer_s = max(0.0, fastest_s - workload.warmup_s)
    answering_s = workload.seconds - before_first_answer_s - config.SEARCH_JITTER_S
    return answers >= math.floor(config.KEPT_SHARE * workload.rate * answering_s)


def _would_time_out(last: Step, clients: int, timeout_s: float) -> bool:
    """True if this many clients could queue up for half of the timeout, judging by the last step."""
    latency_s = (last["latency_ms"]["p50"] or math.inf) / 1000
    return latency_s * clients / last["clients"] > timeout_s / 2
