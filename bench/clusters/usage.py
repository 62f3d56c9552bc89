"""The CPU time and memory of processes, and the load of the whole machine, from /proc."""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Usage:
    """Resource use summed over processes and their threads, since they started. `anonymous_bytes` is their
    private memory; `resident_bytes` also includes mapped files, such as the LMDB and bbolt databases. The
    machine's times are summed over all cores."""

    cpu_s: float
    resident_bytes: int
    anonymous_bytes: int
    machine_busy_s: float
    machine_s: float
    cpu_s_by_pid: dict[int, float]


def usage(pids: Iterable[int]) -> Usage:
    """Return the total usage of these processes, skipping those that have exited."""
    resident, anonymous = 0, 0
    cpu_s: dict[int, float] = {}
    for pid in pids:
        try:
            # The name, in parentheses, may contain anything; utime and stime are fields 14 and 15.
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            status = Path(f"/proc/{pid}/status").read_text()
        except FileNotFoundError, ProcessLookupError:
            continue
        cpu_s[pid] = (int(fields[11]) + int(fields[12])) / _TICKS_PER_S
        resident += _number(status, "VmRSS") * 1024
        anonymous += _number(status, "RssAnon") * 1024
    busy_s, all_s = _machine()
    return Usage(sum(cpu_s.values()), resident, anonymous, busy_s, all_s, cpu_s)


class Memory(TypedDict):
    resident_bytes: int | None
    proportional_bytes: int | None
    anonymous_bytes: int | None


def memory(pid: int) -> Memory:
    """Return a process's memory in bytes: resident (RSS), proportional (PSS), and the anonymous part of the
    PSS. The values are None if it has exited."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except FileNotFoundError, ProcessLookupError:
        return Memory(resident_bytes=None, proportional_bytes=None, anonymous_bytes=None)
    return Memory(
        resident_bytes=_number(text, "Rss") * 1024,
        proportional_bytes=_number(text, "Pss") * 1024,
        anonymous_bytes=_number(text, "Pss_Anon") * 1024,
    )


def thread_cpu_s(pid: int) -> dict[str, float]:
    """Return a process's CPU seconds, summed by thread name."""
    spent: dict[str, float] = {}
    for task in Path(f"/proc/{pid}/task").glob("*/stat"):
        try:
            text = task.read_text()
        except FileNotFoundError, ProcessLookupError:
            continue
        name = text[text.index("(") + 1 : text.rindex(")")]
        fields = text.rpartition(")")[2].split()
        spent[name] = spent.get(name, 0.0) + (int(fields[11]) + int(fields[12])) / _TICKS_PER_S
    return spent


def context_switches(pid: int) -> int:
    """Return how often the living threads of a process have left a core."""
    switches = 0
    for task in Path(f"/proc/{pid}/task").glob("*/status"):
        with suppress(FileNotFoundError, ProcessLookupError):
            status = task.read_text()
            switches += _number(status, "voluntary_ctxt_switches") + _number(
                status, "nonvoluntary_ctxt_switches"
            )
    return switches


def _number(status: str, name: str) -> int:
    for line in status.splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1])
    return 0


def _machine() -> tuple[float, float]:
    """Return the busy and total seconds of all cores."""
    # The fields are user, nice, system, idle, iowait, irq, softirq and steal.
    times = [int(field) for field in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    idle = times[3] + times[4]
    return (sum(times) - idle) / _TICKS_PER_S, sum(times) / _TICKS_PER_S
