"""Turns the runs of a comparison into tables of medians and ratios, with their caveats."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from statistics import median
from typing import Literal

from bench.config import COMPARE_KEY_SPACE, KEPT_SHARE
from bench.model.common import COMMON_PERCENTILES, SPREAD_COLUMNS, Headline, Percentile
from bench.model.compare import CompareResults, PathFailovers, Run
from bench.results.caveats import errors_of
from bench.statistics import percentile
from bench.tables import UNMEASURED, Draw, Row, measured_part, number
from bench.trials.outages import PROBLEMS_SHOWN

LIMITED_MARK = "*"
LIMITED_NOTE = (
    f"{LIMITED_MARK} etcd's side was limited by the Python generator, which was running or waiting for a "
    "core nearly all the time. etcd can do more, so the ratio flatters raftd. Use --peer-load."
)
OURS_LIMITED_MARK = "†"
OURS_LIMITED_NOTE = (
    f"{OURS_LIMITED_MARK} raftd's side was limited by the Python generator, so raftd can do more."
)

PEER = "etcd"
PYTHON, COMPILED = "python", "compiled"

MemoryFigure = Literal["resident_bytes", "anonymous_bytes"]
Figure = Callable[[Run], float | None]


def rate_of(run: Run) -> float | None:
    return float(run["ops_per_s"])


def latency_of(name: Percentile) -> Figure:
    def latency(run: Run) -> float | None:
        return run["latency_ms"][name]

    return latency


p50_of, p99_of = latency_of("p50"), latency_of("p99")


def cpu_of(run: Run) -> float | None:
    return run["cpu_s_per_1000"]


def busiest_cpu_of(run: Run) -> float | None:
    """None in the earliest results of schema version 2."""
    return run.get("busiest_cpu_s_per_1000")


@dataclass(frozen=True, slots=True)
class Cell:
    """The runs of one task on one access path with one generator, by round."""

    generator: str
    limited: bool
    by_round: dict[int, Run]

    def median(self, figure: Figure) -> float | None:
        """Return the median over the rounds."""
        return median_of(self.by_round.values(), figure)


@dataclass(frozen=True, slots=True)
class Ratio:
    """The median and the quartiles of the ratios within each round."""

    median: float
    low: float
    high: float


def median_of(runs: Iterable[Run], figure: Figure) -> float | None:
    known = [value for value in map(figure, runs) if value is not None]
    return median(known) if known else None


def cell(runs: Sequence[Run], task: str, access_path: str, generator: str | None = None) -> Cell | None:
    """Return the cell for `generator`, by default the one with the better results. None if there are no such
    runs."""
    matching = [run for run in runs if run["task"] == task and run["way"] == access_path]
    by_generator: dict[str, list[Run]] = {}
    for run in matching:
        if generator in (None, run["generator"]):
            by_generator.setdefault(run["generator"], []).append(run)
    if not by_generator:
        return None
    best_generator = max(sorted(by_generator), key=lambda name: _generator_rank(by_generator[name]))
    best_runs = by_generator[best_generator]
    return Cell(
        generator=best_generator,
        limited=2 * sum(run["limited"] for run in best_runs) > len(best_runs),
        by_round={run["round"]: run for run in best_runs},
    )


def _generator_rank(runs: Sequence[Run]) -> tuple[float, float]:
    """Return the sort key for generators: throughput in a closed loop; in an open loop, whether the rate was
    kept, and then p99."""
    reached_rate = median_of(runs, rate_of) or 0.0
    requested_rate = median_of(runs, lambda run: run.get("rate"))
    if requested_rate is None:
        return reached_rate, 0.0
    return float(reached_rate >= KEPT_SHARE * requested_rate), -(median_of(runs, p99_of) or float("inf"))


def ratio(ours: Cell | None, other: Cell | None, figure: Figure = rate_of) -> Ratio | None:
    """Divide our figure by the other's. None if no round has both."""
    if ours is None or other is None:
        return None
    ratios = []
    for round_number in ours.by_round.keys() & other.by_round.keys():
        our_value = figure(ours.by_round[round_number])
        other_value = figure(other.by_round[round_number])
        if our_value is not None and other_value:
            ratios.append(our_value / other_value)
    ratios.sort()
    return Ratio(median(ratios), percentile(ratios, 0.25), percentile(ratios, 0.75)) if ratios else None


def ratio_text(ours: Cell | None, other: Cell | None, figure: Figure = rate_of, mark: str = "") -> str:
    result = ratio(ours, other, figure)
    if result is None:
        return UNMEASURED
    return f"{result.median:.2f}{mark} ({result.low:.2f}–{result.high:.2f})"


def limits(ours: Cell | None, peer: Cell | None) -> str:
    """Return the footnote marks for a ratio, which show the sides that the Python generator limited."""
    if ours is None or peer is None:
        return ""
    return LIMITED_MARK * peer.limited + OURS_LIMITED_MARK * ours.limited


def task_names(runs: Sequence[Run]) -> list[str]:
    return list(dict.fromkeys(run["task"] for run in runs))


def headline(runs: Sequence[Run], task: str, access_path: str) -> Headline:
    """Return a document's headline figures: the medians of one task and access path, and the errors of all
    runs."""
    result = cell(runs, task, access_path)
    errors: Counter[str] = Counter()
    for run in runs:
        errors.update(run["errors"])
    return {
        "headline": f"{task}: {access_path}",
        "ops_per_s": result.median(rate_of) if result else None,
        "latency_ms": {
            name: result.median(latency_of(name)) if result else None for name in COMMON_PERCENTILES
        },
        "errors": dict(errors.most_common()),
    }


def tables(document: CompareResults, draw: Draw) -> list[tuple[str, str]]:
    """Return (heading, table) pairs, with only the rows and columns that were measured."""
    measured = ((title, *measured_part(header, rows)) for title, header, rows in _all_tables(document))
    return [(title, draw(header, rows)) for title, header, rows in measured if rows]


def _all_tables(document: CompareResults) -> Iterator[tuple[str, Row, Sequence[Row]]]:
    runs, titles = document["runs"], document["ways"]
    header = ["", *titles.values()]
    yield (
        "Operations per second (median of the rounds; c: by the compiled client)",
        header,
        _rows(runs, titles, _rate_text),
    )
    yield "Latency in ms, p50 / p99", header, _rows(runs, titles, _latency_text)
    yield (
        "CPU seconds per 1,000 operations, all server processes together",
        header,
        _rows(runs, titles, lambda result: number(result.median(cpu_of))),
    )
    yield (
        "The same for the busiest process, which limits a cluster on separate machines",
        header,
        _rows(runs, titles, lambda result: number(result.median(busiest_cpu_of))),
    )
    for access_path, title in titles.items():
        if access_path != PEER:
            heading = f"{title}, divided by {titles[PEER]}: median of the rounds' ratios (quartiles)"
            yield heading, _RATIO_HEADER, _ratio_rows(runs, access_path)
    yield "etcd by both load generators: Python, compiled", _GENERATOR_HEADER, _generator_rows(runs)
    memory = [
        ["anonymous", *_memory_cells(runs, titles, "anonymous_bytes")],
        ["resident, mapped files included", *_memory_cells(runs, titles, "resident_bytes")],
    ]
    yield "Peak memory in MiB, all server processes together", header, memory
    for fault, access_paths in document["failover"].items():
        yield FAULT_TITLES[fault], *_failover_table(access_paths)


FAULT_TITLES = {
    "kill": "The leader killed by SIGKILL, ms",
    "pause": "The leader frozen by SIGSTOP, ms",
    "term": "The leader stopped by SIGTERM, ms",
}

_RATIO_HEADER = (
    "",
    "operations/s",
    "p50",
    "p99",
    "p50, same generator",
    "p99, same generator",
    "CPU",
)
_GENERATOR_HEADER = (
    "",
    "ops/s",
    "Python : compiled",
    "p50 in ms",
    "p99 in ms",
    "busiest Python process: ran, waited for a core",
)


def _rows(
    runs: Sequence[Run], access_paths: Mapping[str, str], show: Callable[[Cell], str]
) -> list[list[str]]:
    return [
        [
            task,
            *(
                show(result) if (result := cell(runs, task, access_path)) else UNMEASURED
                for access_path in access_paths
            ),
        ]
        for task in task_names(runs)
    ]


def _rate_text(result: Cell) -> str:
    return number(result.median(rate_of)) + (" c" if result.generator == COMPILED else "")


def _latency_text(result: Cell) -> str:
    return f"{number(result.median(p50_of))} / {number(result.median(p99_of))}"


def _ratio_rows(runs: Sequence[Run], access_path: str) -> list[list[str]]:
    rows = []
    for task in task_names(runs):
        ours, peer = cell(runs, task, access_path), cell(runs, task, PEER)
        if ours is None:
            continue
        by_python = cell(runs, task, access_path, PYTHON), cell(runs, task, PEER, PYTHON)
        mark = limits(ours, peer)
        rows.append(
            [
                task,
                ratio_text(ours, peer, rate_of, mark),
                ratio_text(ours, peer, p50_of, mark),
                ratio_text(ours, peer, p99_of, mark),
                ratio_text(*by_python, p50_of, limits(*by_python)),
                ratio_text(*by_python, p99_of, limits(*by_python)),
                ratio_text(ours, peer, cpu_of),
            ]
        )
    return rows


def _generator_rows(runs: Sequence[Run]) -> list[list[str]]:
    """Return the cross-check: the same servers, driven by Python and by the compiled client."""
    rows = []
    for task in task_names(runs):
        python, compiled = cell(runs, task, PEER, PYTHON), cell(runs, task, PEER, COMPILED)
        if python is None or compiled is None:
            continue
        cpu_share = median_of(python.by_round.values(), lambda run: max(run["cpu_shares"]))
        wait_share = median_of(python.by_round.values(), lambda run: max(run["wait_shares"]))
        rows.append(
            [
                task,
                ", ".join(number(result.median(rate_of)) for result in (python, compiled)),
                ratio_text(python, compiled),
                ", ".join(number(result.median(p50_of)) for result in (python, compiled)),
                ", ".join(number(result.median(p99_of)) for result in (python, compiled)),
                f"{cpu_share:.0%}, {wait_share:.0%}",
            ]
        )
    return rows


def _memory_cells(runs: Sequence[Run], access_paths: Mapping[str, str], name: MemoryFigure) -> list[str]:
    row = []
    for access_path in access_paths:
        sizes_bytes = [run[name] for run in runs if run["way"] == access_path]
        row.append(f"{max(sizes_bytes) / (1 << 20):,.0f}" if sizes_bytes else UNMEASURED)
    return row


def _failover_table(access_paths: Mapping[str, PathFailovers]) -> tuple[list[str], list[list[str]]]:
    header = ["", "without a write p50", "p95", "max", "first success p50", "p95", "max"]
    header += ["longest call", "errors", "at writes/s", "trials"]
    rows = []
    for figures in access_paths.values():
        unavailable_ms, first_success_ms = (
            figures["summary_ms"]["unavailable"],
            figures["summary_ms"]["first_success"],
        )
        rows.append(
            [
                figures["title"],
                *(number(unavailable_ms[name]) for name in SPREAD_COLUMNS),
                *(number(first_success_ms[name]) for name in SPREAD_COLUMNS),
                number(figures["summary_ms"]["longest_wait"]["max"]),
                f"{sum(figures['errors'].values()):,}",
                f"{figures['rate']:g}",
                str(len(figures["trials"])),
            ]
        )
    return header, rows


def notes(document: CompareResults) -> list[str]:
    """Return the notes to print below the tables."""
    runs, titles = document["runs"], document["ways"]
    marks = "".join(
        limits(cell(runs, task, access_path), cell(runs, task, PEER))
        for task in task_names(runs)
        for access_path in titles
        if access_path != PEER
    )
    lines = [
        note
        for mark, note in ((LIMITED_MARK, LIMITED_NOTE), (OURS_LIMITED_MARK, OURS_LIMITED_NOTE))
        if mark in marks
    ]
    if delay_ms := document.get("flags", {}).get("sync_delay_ms"):
        exception = ""
        if "lmdb_sync_undelayed" in document["flags"]:
            exception = ", except the second one of each LMDB commit"
        lines.append(f"Each sync of both systems was delayed by {delay_ms} ms{exception}.")
    random_keys = document.get("flags", {}).get("random_keys")
    order = "at random" if random_keys else "at random, or by etcdload in order"
    lines.append(f"There were {random_keys or COMPARE_KEY_SPACE:,} keys, chosen {order}.")
    if iops := document.get("flags", {}).get("write_iops"):
        lines.append(f"Each node was limited to {iops:,} writes per second.")
    lines += _open_loop_lines(runs, titles)
    lines += _compaction_lines(runs, titles)
    if document["idle_cpu_share"]:
        ours, peer = document["idle_cpu_share"]["proxy"], document["idle_cpu_share"][PEER]
        lines.append(
            f"When idle, raftd and proxyd used {ours:.1%} of a core in total, and etcd used {peer:.1%}."
        )
    lines += error_lines(runs, titles)
    for fault, access_paths in document["failover"].items():
        for figures in access_paths.values():
            lines += [
                f"{fault}, {figures['title']}: {problem}" for problem in figures["problems"][:PROBLEMS_SHOWN]
            ]
    return lines


def _open_loop_lines(runs: Sequence[Run], titles: Mapping[str, str]) -> list[str]:
    """Return notes on the open loops' rates, and on the access paths that did not keep them."""
    lines = []
    for task in task_names(runs):
        rates = [rate for run in runs if run["task"] == task and (rate := run.get("rate"))]
        if not rates:
            continue
        if min(rates) < max(rates):
            lines.append(f"{task}: the rounds offered {min(rates):,.0f} to {max(rates):,.0f} per second.")
        for access_path, title in titles.items():
            result = cell(runs, task, access_path)
            unsent = sum(run.get("unsent", 0) for run in result.by_round.values()) if result else 0
            if unsent:
                lines.append(f"{task}, {title}: {unsent:,} were due and never sent: no client was free.")
    return lines


def _compaction_lines(runs: Sequence[Run], titles: Mapping[str, str]) -> list[str]:
    """Return how often each cluster was compacted under load, and whether it kept up."""
    lines = []
    for task, (access_path, title) in product(task_names(runs), titles.items()):
        result = cell(runs, task, access_path)
        if result is None:
            continue
        count = result.median(lambda run: run.get("compactions"))
        if count is not None:
            catch_up_s = number(result.median(lambda run: run["compaction_catch_up_s"]))
            lines.append(
                f"{task}, {title}: {count:g} compactions per run; removing the rest of the history "
                f"afterwards took {catch_up_s} s."
            )
    return lines


def error_lines(runs: Sequence[Run], titles: Mapping[str, str]) -> list[str]:
    """Return notes on failed operations, by task and access path."""
    counts: dict[tuple[str, str, str], int] = {}
    for run in runs:
        not_found = {"the key was not found": run["keys_not_found"]} if run.get("keys_not_found") else {}
        for text, count in (dict(errors_of([run])) | not_found).items():
            key = (run["task"], titles[run["way"]], text)
            counts[key] = counts.get(key, 0) + count
    return [f"{task}, {title}: {count:,} × {text}" for (task, title, text), count in counts.items()]
