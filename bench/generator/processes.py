"""Coordinates the generator processes: spawns them, starts them simultaneously, and merges their results.

They are spawned and not forked, because Trio does not survive a fork. Each uses at most one core.
"""

import json
import subprocess
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from bench.clusters import programs
from bench.clusters.process import how_it_ended
from bench.config import GENERATOR_BUSY_SHARE, READY_TIMEOUT_S, START_DELAY_S, WORKER_GRACE_S
from bench.generator.json_lines import LineEnd, LineReader
from bench.generator.recorder import Interval, Recording, merged
from bench.generator.workload import Workload


class LoadFailed(Exception):
    """The load could not be generated. The text is a one-line message for the user."""


@dataclass(slots=True)
class LoadResult[T]:
    """The merged results of all processes. `before` and `after` are the values of `sample` at the start and
    end of the measured window. `cpu_shares` and `wait_shares` give, per process, the fraction of time spent
    running and waiting for a core."""

    recording: Recording
    cpu_shares: list[float]
    wait_shares: list[float]
    before: T
    after: T
    interrupted: bool = False
    operations_limit_reached: bool = False
    space_limit_reached: bool = False

    @property
    def limited_by_generator(self) -> bool:
        """True if a generator was saturated (always running or runnable), and so measured its own
        queueing."""
        busy = (cpu + wait for cpu, wait in zip(self.cpu_shares, self.wait_shares, strict=True))
        return max(busy, default=0.0) > GENERATOR_BUSY_SHARE


@dataclass(slots=True)
class _Worker:
    process: trio.Process
    ready: bool = False
    done: dict[str, Any] | None = None
    """Its final message, with the samples; None until that has arrived."""
    intervals: deque[Interval] = field(default_factory=deque)
    """Its progress reports that are waiting for those of the other processes."""
    _lines: LineReader = field(init=False)

    def __post_init__(self) -> None:
        assert self.process.stdout is not None
        self._lines = LineReader(self.process.stdout)

    async def next(self) -> Any:
        """Return the worker's next message. Raises LoadFailed if it has exited."""
        try:
            return await self._lines.next()
        except LineEnd:
            status = await self.process.wait()
            raise LoadFailed(f"a generator process {how_it_ended(status)}") from None

    async def send(self, message: Any) -> None:
        assert self.process.stdin is not None
        try:
            await self.process.stdin.send_all(json.dumps(message).encode() + b"\n")
        except trio.BrokenResourceError:
            return  # the process has exited; the task that reads its output reports that


async def generate[T](
    workload: Workload,
    processes: int,
    *,
    sample: Callable[[], T],
    on_interval: Callable[[Interval], None] | None = None,
    stop: trio.Event | None = None,
) -> LoadResult[T]:
    """Run `workload` on `processes` processes, and merge their results.

    `on_interval` receives the statistics of all processes for the last half second. `stop` ends the run
    early, keeping what was measured. Raises LoadFailed.
    """
    stop = trio.Event() if stop is None else stop
    async with _running_workers(
        [workload.share(number, processes) for number in range(processes)]
    ) as workers:
        start = time.monotonic() + START_DELAY_S
        begin = trio.current_time() + START_DELAY_S + workload.warmup_s
        end = begin + workload.seconds if workload.seconds is not None else float("inf")
        sampler = _Sampler(sample, begin, end)
        for worker in workers:
            await worker.send({"start_at": start})
        with trio.CancelScope(deadline=end + workload.timeout_s + WORKER_GRACE_S) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sampler.run)
                nursery.start_soon(_forward_stop, stop, workers, scope, workload.timeout_s)
                async with trio.open_nursery() as readers:
                    pass_on = partial(_pass_on_intervals, workers, start, on_interval)
                    for worker in workers:
                        readers.start_soon(_read_reports, worker, pass_on)
                sampler.finish()
                nursery.cancel_scope.cancel()
        if any(worker.done is None for worker in workers):
            raise LoadFailed("a generator process did not return its samples in time")
    return _merge_results(workers, sampler, stop.is_set())


def _merge_results[T](workers: list[_Worker], sampler: _Sampler[T], interrupted: bool) -> LoadResult[T]:
    recordings = []
    shares = []
    wait_shares = []
    limit_reached = is_short_of_space = False
    for worker in workers:
        assert worker.done is not None
        recordings.append(Recording.from_json(worker.done["recording"]))
        shares.append(worker.done["cpu_share"])
        wait_shares.append(worker.done["wait_share"])
        limit_reached |= worker.done["operations_limit_reached"]
        is_short_of_space |= worker.done["space_limit_reached"]
        worker.done = {}
    return LoadResult(
        merged(recordings),
        cpu_shares=shares,
        wait_shares=wait_shares,
        before=sampler.before,
        after=sampler.after,
        interrupted=interrupted,
        operations_limit_reached=limit_reached,
        space_limit_reached=is_short_of_space,
    )


class _Sampler[T]:
    """Calls `sample` at the start and at the end of the measured window."""

    def __init__(self, sample: Callable[[], T], begin: float, end: float) -> None:
        self._sample = sample
        self._begin = begin
        self._end = end
        self.before = self.after = sample()
        self._has_window_ended = False

    async def run(self) -> None:
        await trio.sleep_until(self._begin)
        self.before = self.after = self._sample()
        await trio.sleep_until(self._end)
        self._has_window_ended = True
        self.after = self._sample()

    def finish(self) -> None:
        """Take the final sample now if the processes finished before the window ended."""
        if not self._has_window_ended:
            self.after = self._sample()


@asynccontextmanager
async def _running_workers(shares: list[Workload]) -> AsyncIterator[list[_Worker]]:
    """Spawn the processes, and yield them once they are connected and ready to start. Any still running
    afterwards are killed. Raises LoadFailed."""
    workers: list[_Worker] = []
    try:
        for _ in shares:
            process = await trio.lowlevel.open_process(
                programs.command("bench.generator"),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                # Ctrl-C should reach only the parent, which stops them cleanly.
                process_group=0,
            )
            workers.append(_Worker(process))
        with trio.move_on_after(READY_TIMEOUT_S):
            for worker, share in zip(workers, shares, strict=True):
                await worker.send(share.to_json())
            for worker in workers:
                worker.ready = bool((await worker.next())["ready"])
        if not all(worker.ready for worker in workers):
            raise LoadFailed(f"the generator processes were not ready after {READY_TIMEOUT_S:g} s")
        yield workers
    finally:
        with trio.CancelScope(shield=True):
            for worker in workers:
                worker.process.kill()
                await worker.process.wait()
                for pipe in (worker.process.stdin, worker.process.stdout):
                    assert pipe is not None
                    await pipe.aclose()


async def _read_reports(worker: _Worker, on_report: Callable[[], None]) -> None:
    while worker.done is None:
        message = await worker.next()
        if "done" in message:
            worker.done = message["done"]
        else:
            worker.intervals.append(Interval(**message))
            on_report()


def _pass_on_intervals(
    workers: list[_Worker], began: float, on_interval: Callable[[Interval], None] | None
) -> None:
    """Pass on the sum of an interval once every running process has reported it."""
    if any(not worker.intervals and worker.done is None for worker in workers):
        return
    parts = [worker.intervals.popleft() for worker in workers if worker.intervals]
    if on_interval is not None:
        on_interval(
            Interval(
                operations=sum(part.operations for part in parts),
                errors=sum(part.errors for part in parts),
                p99_ms=max((part.p99_ms for part in parts if part.p99_ms is not None), default=None),
                load_began=began,
            )
        )


async def _forward_stop(
    stop: trio.Event, workers: list[_Worker], scope: trio.CancelScope, timeout_s: float
) -> None:
    await stop.wait()
    scope.deadline = min(scope.deadline, trio.current_time() + timeout_s + WORKER_GRACE_S)
    for worker in workers:
        await worker.send("stop")
