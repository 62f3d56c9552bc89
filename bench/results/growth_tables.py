"""Turns the results of `bench growth` into tables."""

from bench.generator.workload import Operation
from bench.model.common import Spread
from bench.model.growth import GrowthDocument, Restart, RestartTime
from bench.results.compare_tables import Figure, cell, p50_of, p99_of, rate_of, ratio_text, task_names
from bench.tables import Draw, number
from bench.trials.outages import spread, spread_text

FEW, MANY = "few", "many"
OPERATIONS: tuple[Operation, ...] = ("put", "get")
_RESTART_TIMES: dict[RestartTime, str] = {"listening_ms": "listening", "serving_ms": "serving"}
_FIGURES: dict[str, Figure] = {"operations/s": rate_of, "p50 in ms": p50_of, "p99 in ms": p99_of}


def tables(document: GrowthDocument, draw: Draw) -> list[tuple[str, str]]:
    """Return (heading, table) pairs."""
    flags, runs = document["flags"], document["runs"]
    few, many = f"{flags['few_keys']:,} keys", f"{flags['keys']:,} keys"
    rows = []
    for operation in task_names(runs):
        its_few, its_many = cell(runs, operation, FEW), cell(runs, operation, MANY)
        for what, figure in _FIGURES.items():
            shown = [number(its.median(figure)) if its else "–" for its in (its_few, its_many)]
            rows.append([f"{operation}, {what}", *shown, ratio_text(its_many, its_few, figure)])
    title = (
        f"{flags['clients']:,} clients through proxyd, session: medians of the rounds, "
        "and of their ratios (with quartiles)"
    )
    found = [(title, draw(["", few, many, "many : few"], rows))] if rows else []
    if document["restarts"]:
        restarts = [
            [what, *(spread_text(restart_spread(document, name, figure)) for name in (FEW, MANY))]
            for figure, what in _RESTART_TIMES.items()
        ]
        restarts.append(["restarts", *(str(len(_restarts(document, name))) for name in (FEW, MANY))])
        title = "A node restarted after SIGKILL: ms from the kill, p50 / p95 / max"
        found.append((title, draw(["", few, many], restarts)))
    return found


def _restarts(document: GrowthDocument, name: str) -> list[Restart]:
    return [each for each in document["restarts"] if each["way"] == name]


def restart_spread(document: GrowthDocument, name: str, figure: RestartTime) -> Spread:
    """Return the distribution of `figure` (`listening_ms` or `serving_ms`) over all restarts in the cluster
    `name`."""
    return spread([each[figure] for each in _restarts(document, name)])


def notes(document: GrowthDocument) -> list[str]:
    """Return the notes to print below the tables."""
    lines = [
        f"the database of a node with {name} keys: {size / (1 << 20):,.0f} MiB"
        for name, size in document["database_bytes"].items()
        if size is not None
    ]
    if any(run["limited"] for run in document["runs"]):
        lines.append("LIMITED BY THE GENERATOR in some rounds: give it more --processes (and cores)")
    lines += [f"{count:,} × {text}" for text, count in document["errors"].items()]
    return lines
