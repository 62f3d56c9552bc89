"""One generator process, which `bench.generator.processes` controls with JSON lines.

Input: the workload, the start time, and optionally `stop`. It exits when its input ends, so it cannot outlive
its parent. Output: a ready message, periodic progress, and finally all samples.
"""

import gc
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import asdict
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import trio

from bench.config import PROGRESS_INTERVAL_S
from bench.generator.connections import open_connections
from bench.generator.json_lines import LineEnd, LineReader
from bench.generator.load import Generator
from bench.generator.recorder import Recorder
from bench.generator.watchers import open_watchers
from bench.generator.workload import Workload
from bench.signals import endings
from raftd.shared.crashes import log_stacks_on_crash


def main() -> None:
    """Generate load as instructed by the parent process."""
    log_stacks_on_crash()
    for number in endings():  # systemd signals all processes, and the parent still needs the samples
        signal.signal(number, signal.SIG_IGN)
    trio.run(_work)


async def _work() -> None:
    commands = LineReader(trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())))
    workload = Workload.from_json(await commands.next())
    async with _connect(workload) as make_generator:
        _send({"ready": True})
        start_monotonic = (await commands.next())["start_at"]
        # Everything allocated so far lives as long as the process, so exempt it from garbage collection.
        gc.collect()
        gc.freeze()
        start = trio.current_time() + start_monotonic - time.monotonic()
        generator = make_generator(start)
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_commands, commands, stop)
            nursery.start_soon(_report, generator, start)
            cpu = _CpuMeter()
            nursery.start_soon(cpu.start_at, generator.begin)
            await generator.run(stop)
            done = {
                "recording": generator.recorder.recording.to_json(),
                "cpu_share": cpu.share(),
                "wait_share": cpu.wait_share(),
                "operations_limit_reached": generator.operations_limit_reached,
                "space_limit_reached": generator.space_limit_reached,
            }
            nursery.cancel_scope.cancel()
        _send({"done": done})


class _Source(Protocol):
    """Generates load and measures it."""

    begin: float
    recorder: Recorder
    operations_limit_reached: bool
    space_limit_reached: bool

    async def run(self, stop: trio.Event) -> None: ...


@asynccontextmanager
async def _connect(workload: Workload) -> AsyncIterator[Callable[[float], _Source]]:
    """Connect, and yield a function that creates the load source for a given start time."""
    if workload.operation == "watch":
        async with open_watchers(workload) as watchers:
            yield watchers.starting_at
    else:
        async with open_connections(workload) as connections:
            yield lambda start: Generator(workload, connections, start)


async def _handle_commands(commands: LineReader, stop: trio.Event) -> None:
    try:
        while True:
            if await commands.next() == "stop":
                stop.set()
    except LineEnd:
        # The parent has exited, so the results have no reader.
        os._exit(1)


async def _report(generator: _Source, start: float) -> None:
    """Report on a fixed schedule, so that the intervals of all processes coincide."""
    for number in count(1):
        await trio.sleep_until(start + number * PROGRESS_INTERVAL_S)
        _send(asdict(generator.recorder.take_interval()))


class _CpuMeter:
    """Measures this process's CPU utilization since the measured window opened, and how much of that time its
    threads waited for a core."""

    def __init__(self) -> None:
        self._record_baseline()

    async def start_at(self, begin: float) -> None:
        await trio.sleep_until(begin)
        self._record_baseline()

    def _record_baseline(self) -> None:
        self._cpu_s, self._baseline_at = time.process_time(), time.monotonic()
        self._waited_s = waited_s_by_thread()

    def share(self) -> float:
        return (time.process_time() - self._cpu_s) / self._elapsed_s()

    def wait_share(self) -> float:
        """Return the fraction of time spent waiting for a core, for the thread that waited longest."""
        waited = waited_s_by_thread()
        longest = max(
            (waited_s - self._waited_s.get(thread, 0.0) for thread, waited_s in waited.items()), default=0.0
        )
        return longest / self._elapsed_s()

    def _elapsed_s(self) -> float:
        return max(time.monotonic() - self._baseline_at, 1e-9)


def waited_s_by_thread() -> dict[str, float]:
    """Return how long each thread of this process has been runnable without a core. Empty if the kernel does
    not report it."""
    waited = {}
    for path in Path("/proc/self/task").glob("*/schedstat"):
        try:
            waited[path.parent.name] = int(path.read_text().split()[1]) / 1e9
        except OSError, IndexError:
            continue
    return waited


def _send(message: Any) -> None:
    sys.stdout.write(json.dumps(message, separators=(",", ":")) + "\n")
    sys.stdout.flush()
