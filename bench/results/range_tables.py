"""Turns the measurements of operations on all keys into tables: times, ratios to etcd, growth, and memory."""

from collections import Counter
from collections.abc import Sequence
from statistics import median

from bench.model.growth import GrowthDocument, MemoryKind, NodeMemory, RangeRun
from bench.ranges.measurement import OURS, PEER, TITLES
from bench.results.growth_tables import FEW, MANY
from bench.tables import Draw, number

_MEMORY: dict[MemoryKind, str] = {
    "resident_bytes": "resident (RSS), mapped files included",
    "proportional_bytes": "proportional (PSS)",
    "anonymous_bytes": "of that anonymous: no file",
}
Runs = Sequence[RangeRun]


def tables(document: GrowthDocument, draw: Draw) -> list[tuple[str, str]]:
    """Return (heading, table) pairs, or none if nothing was measured."""
    runs, memory, flags = document["ranges"], document["memory"], document["flags"]
    servers = [name for name in (OURS, PEER) if any(run["server"] == name for run in runs)]
    operations = [name for name in TITLES if any(run["operation"] == name for run in runs)]
    if not operations:
        return []
    few, many = f"{flags['few_keys']:,}", f"{flags['keys']:,}"
    times = [""]
    for keys in (few, many):
        times += [f"{server}, {keys} keys" for server in servers]
        times += [f"{OURS} : {PEER}"] if PEER in servers else []
    times += [f"{server}, many : few" for server in servers]
    title = (
        f"Operations on all keys by plain calls, ms, medians; {many} keys are "
        f"{flags['keys'] / flags['few_keys']:,.4g} times as many"
    )
    found = [(title, draw(times, [_row(runs, name, servers) for name in operations]))]
    if memory:
        sizes = [f"{server}, {keys} keys" for keys in (few, many) for server in servers]
        more = [f"{server}, per million more" for server in servers]
        rows = [_memory_row(memory, name, servers) for name in _MEMORY]
        found.append(("Memory of a node after the load, MiB", draw(["", *sizes, *more], rows)))
    return found


def notes(document: GrowthDocument) -> list[str]:
    """Return notes on the operations that servers rejected, and on those that caused an election."""
    refusals = []
    elections: Counter[str] = Counter()
    for run in document["ranges"]:
        what = f"{TITLES[run['operation']]}, {run['server']}, {run['keys']:,} keys"
        if run["error"] is not None:
            refusals.append(f"{what}: {run['error']}")
        elections[what] += run["elections"]
    return refusals + [f"{what}: elections of a leader meanwhile: {n}" for what, n in elections.items() if n]


def time_ms(runs: Runs, operation: str, server: str, size: str) -> float | None:
    """Return the median over the rounds; None if there is none."""
    times = [run["ms"] for run in _cell(runs, operation, server, size) if run["ms"] is not None]
    return median(times) if times else None


def _cell(runs: Runs, operation: str, server: str, size: str) -> Runs:
    wanted = (operation, server, size)
    return [run for run in runs if (run["operation"], run["server"], run["way"]) == wanted]


def _row(runs: Runs, operation: str, servers: Sequence[str]) -> list[str]:
    cells = []
    for size in (FEW, MANY):
        for server in servers:
            time = time_ms(runs, operation, server, size)
            is_refused = time is None and _cell(runs, operation, server, size)
            cells.append("refused" if is_refused else number(time))
        if PEER in servers:
            cells.append(_ratio(runs, operation, size))
    for server in servers:
        few, many = (time_ms(runs, operation, server, size) for size in (FEW, MANY))
        cells.append(number(many / few if few and many else None))
    return [TITLES[operation], *cells]


def _ratio(runs: Runs, operation: str, size: str) -> str:
    ours, peer = (time_ms(runs, operation, server, size) for server in (OURS, PEER))
    return number(ours / peer if ours is not None and peer else None)


def _memory_row(memory: Sequence[NodeMemory], name: MemoryKind, servers: Sequence[str]) -> list[str]:
    cells = {
        (server, size): _mebibytes(memory, name, server, size) for size in (FEW, MANY) for server in servers
    }
    row = [number(cell) for cell in cells.values()]
    for server in servers:
        few, many = cells[server, FEW], cells[server, MANY]
        keys = [each["keys"] for each in memory]
        more = (max(keys) - min(keys)) / 1e6
        row.append(number(None if few is None or many is None else (many - few) / more))
    return [_MEMORY[name], *row]


def _mebibytes(memory: Sequence[NodeMemory], name: MemoryKind, server: str, size: str) -> float | None:
    """Return the median memory use of the nodes, or None if there is no measurement."""
    mine = [
        used_bytes
        for each in memory
        if (each["server"], each["way"]) == (server, size) and (used_bytes := each[name])
    ]
    return median(mine) / (1 << 20) if mine else None
