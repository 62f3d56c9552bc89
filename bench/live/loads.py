"""The loads of `raftd-bench measure`."""

import math
import os
from dataclasses import replace
from typing import Final

from bench import config
from bench.generator.figures import load_figures
from bench.generator.preload import fill
from bench.generator.processes import LoadResult, generate
from bench.generator.progress import StepProgress
from bench.generator.workload import Operation, Workload, clients_for_rate
from bench.live.client_count import clients_within
from bench.live.space import check_space
from bench.model.measure import MeasureDocument, Step
from bench.tables import counted

_OPERATIONS: Final[tuple[Operation, ...]] = ("put", "get")


class Loads:
    """Runs the loads of `raftd-bench measure`. For puts and for gets: a light load, short steps with more and
    more clients, a long run that measures the throughput, and half of that on schedule. The load of
    --min-rate comes last, because it may overload the cluster. Together they write at most `writes_max`
    times."""

    def __init__(self, workload: Workload, document: MeasureDocument, writes_max: int) -> None:
        """Raises NoServer if the cluster has too little space."""
        assert workload.seconds is not None
        self._workload, self._document = workload, document
        self._step_s = workload.seconds
        self._light_s = self._scaled_length_s(config.MEASURE_LIGHT_S)
        self._long_s = self._scaled_length_s(config.MEASURE_LONG_S)
        self._scheduled_s = self._scaled_length_s(config.MEASURE_SCHEDULED_S)
        cores = len(os.sched_getaffinity(0))
        if document["flags"]["local"]:
            cores = max(1, cores // 2)  # the servers need the others
        self._processes_max = min(cores, config.MEASURE_PROCESSES_MAX)
        self._progress = StepProgress(0.0)
        rate = document["flags"]["min_rate"]
        self._min_rate_load = self._on_schedule(workload, rate, self._scheduled_s) if rate else None
        reserved_writes = _writes_of(self._min_rate_load) if self._min_rate_load else 0
        remedy = "lower --value-size or --min-rate" if rate else "lower --value-size"
        check_space(2 * workload.key_space + reserved_writes, writes_max, remedy)
        free_writes = writes_max - workload.key_space - reserved_writes
        self._writes_per_step = int(free_writes * config.MEASURE_STEP_SPACE_SHARE)
        self._writes_left = free_writes - self._writes_per_step  # one step's share is kept for the failovers

    def _scaled_length_s(self, full_s: float) -> float:
        """Return the length of a longer run: `full_s`, scaled down if --seconds is below its default."""
        return max(self._step_s, full_s * min(1.0, self._step_s / config.MEASURE_STEP_S))

    def _estimate_s(self, seconds: float) -> float:
        return self._workload.warmup_s + seconds + config.MEASURE_STEP_EXTRA_S

    async def run(self) -> None:
        """Add each result to the document as soon as it is known. Raises NoServer or LoadFailed."""
        steps_s = [self._step_s] * len(config.MEASURE_CLIENTS)
        lengths = [self._light_s, *steps_s, self._long_s, self._scheduled_s] * len(_OPERATIONS)
        if self._min_rate_load:
            lengths.append(self._scheduled_s)
        await fill(self._workload)
        try:
            self._progress.expect(sum(map(self._estimate_s, lengths)))
            workloads = [replace(self._workload, operation=operation) for operation in _OPERATIONS]
            light_loads = [await self._run_light_load(workload) for workload in workloads]
            for workload, light in zip(workloads, light_loads, strict=True):
                await self._measure_throughput(workload, light)
            if load := self._min_rate_load:
                result = await self._generate(load, self._processes_max, " (--min-rate)")
                self._document["min_rate"] = {**_figures(load, result), "kept_up": _has_kept_up(load, result)}
        finally:
            self._progress.close()

    async def _run_light_load(self, workload: Workload) -> Step:
        load = self._on_schedule(workload, config.MEASURE_LIGHT_RATE, self._light_s)
        light = await self._measure(replace(load, writes_max=self._writes_per_step), 1)
        self._document["runs"].append(light)
        return light

    async def _measure_throughput(self, workload: Workload, light: Step) -> None:
        bound_ms = self._document["flags"]["p99_ms"]
        assert bound_ms is not None
        clients = clients_within(bound_ms, await self._run_short_steps(workload, light))
        # The run at half the rate is no longer than this one, so a third of the space suffices for it.
        load = _closed_loop(
            replace(workload, seconds=self._long_s), clients, self._writes_left * 2 // 3, light
        )
        long_run = await self._measure(load, self._processes_for(clients), " (throughput)")
        self._document["throughput"][workload.operation] = long_run
        if rate := long_run["ops_per_s"] // 2:
            load = replace(self._on_schedule(workload, rate, self._scheduled_s), writes_max=self._writes_left)
            half = await self._measure(load, self._processes_max, " (half of the throughput)")
            self._document["half_load"][workload.operation] = half

    async def _run_short_steps(self, workload: Workload, light: Step) -> list[Step]:
        steps: list[Step] = []
        for clients in config.MEASURE_CLIENTS:
            is_short_of_space = workload.operation == "put" and 4 * clients > self._writes_per_step
            if steps and (is_short_of_space or _would_time_out(steps[-1], clients, workload.timeout_s)):
                break
            load = _closed_loop(workload, clients, self._writes_per_step, steps[-1] if steps else light)
            steps.append(await self._measure(load, self._processes_for(clients)))
            self._document["runs"].append(steps[-1])
        return steps

    def _processes_for(self, clients: int) -> int:
        return max(1, min(self._processes_max, clients // config.MEASURE_CLIENTS_PER_PROCESS))

    def _on_schedule(self, workload: Workload, rate: float, seconds: float) -> Workload:
        """Return a load that never waits for replies, and lasts for at least two operations."""
        clients = clients_for_rate(rate, workload.timeout_s, self._processes_max)
        return replace(workload, rate=rate, clients=clients, seconds=max(seconds, 2 / rate))

    async def _measure(self, load: Workload, processes: int, purpose: str = "") -> Step:
        return _figures(load, await self._generate(load, processes, purpose))

    async def _generate(self, load: Workload, processes: int, purpose: str) -> LoadResult[None]:
        assert load.seconds is not None
        size = f"{load.rate:,.10g} per second" if load.rate else counted(load.clients, "client")
        self._progress.step(f"{load.operation}, {size}{purpose}", self._estimate_s(load.seconds))
        load = load.with_default_connections(processes)
        result = await generate(load, processes, sample=lambda: None, on_interval=self._progress.take)
        if load.operation == "put":
            recording = result.recording
            self._writes_left -= recording.warmup + recording.warmup_errors.total() + len(recording.kinds)
        return result


def _closed_loop(workload: Workload, clients: int, writes_max: int, lighter: Step) -> Workload:
    """Return a closed loop whose warm-up uses at most half of `writes_max`, even if its puts are as fast as
    those of the `lighter` load."""
    warmup_s = workload.warmup_s
    if workload.operation == "put" and (latency_ms := lighter["latency_ms"]["p50"]):
        warmup_s = min(warmup_s, writes_max / 2 / clients * latency_ms / 1000)
    return replace(workload, clients=clients, writes_max=writes_max, warmup_s=warmup_s)


def _writes_of(load: Workload) -> int:
    assert load.rate is not None
    assert load.seconds is not None
    return math.ceil(load.rate * (load.warmup_s + load.seconds))


def _figures(load: Workload, result: LoadResult[None]) -> Step:
    return {"operation": load.operation, "clients": load.clients, "rate": load.rate, **load_figures(result)}


def _has_kept_up(load: Workload, result: LoadResult[None]) -> bool:
    """True if the answers came at the offered rate. The latency alone would not show this: with a generous
    p99 bound, a queue could grow throughout the run."""
    assert load.rate is not None
    assert load.seconds is not None
    recording = result.recording
    if not len(recording):
        return False
    before_first_answer_s = max(0.0, recording.latencies()[0] / 1e9 - load.warmup_s)
    answering_s = load.seconds - before_first_answer_s - config.MIN_RATE_JITTER_S
    return recording.completed_in_window >= math.floor(config.MIN_RATE_KEPT_SHARE * load.rate * answering_s)


def _would_time_out(last: Step, clients: int, timeout_s: float) -> bool:
    """True if this many clients could queue up for half of the timeout, judging by the last step."""
    latency_s = (last["latency_ms"]["p50"] or math.inf) / 1000
    return latency_s * clients / last["clients"] > timeout_s / 2
