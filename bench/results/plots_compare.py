"""The plots of `bench compare`: throughput against latency, latency percentiles, reads, and failovers."""

from pathlib import Path
from typing import Any

from bench.results.compare_tables import FAULT_TITLES, cell, p50_of, p99_of, rate_of, task_names
from bench.results.plots import draw_percentiles, logarithmic_ms, new_figure, save_figure
from bench.trials.comparison import EQUAL_RATE, PUTS

COLOURS = {
    "proxy": "#1f77b4",
    "leader": "#2ca02c",
    "stock": "#17becf",
    "stock-leader": "#9467bd",
    "stock-nodes": "#8c564b",
    "etcd": "#d62728",
}
CLOSED = "put, 64 clients"


def plot_compare(document: dict[str, Any], path: Path) -> None:
    figure, ((rates, reads), (percentiles, open_loop), *rows) = new_figure(2, rows=4)
    _draw_rates(rates, document)
    _draw_reads(reads, document)
    _draw_percentiles(percentiles, document, CLOSED)
    _draw_percentiles(open_loop, document, EQUAL_RATE.name)
    unused = [axes for row in rows for axes in row]
    for fault, access_paths in document["failover"].items():
        _draw_failovers(unused.pop(0), FAULT_TITLES[fault], access_paths)
    for axes in unused:
        axes.set_visible(False)
    save_figure(figure, path)


def _draw_rates(axes: Any, document: dict[str, Any]) -> None:
    """Plot put latency against throughput, one point per client count. Lower and further right is better."""
    runs = document["runs"]
    puts = [task for task in task_names(runs) if task in {put.name for put in PUTS}]
    clients = {run["task"]: run["clients"] for run in runs}
    for access_path, title in document["ways"].items():
        found = [(clients[task], its) for task in puts if (its := cell(runs, task, access_path)) is not None]
        for style, figure in (("-", p50_of), (":", p99_of)):
            points = [(its.median(rate_of), its.median(figure)) for _, its in found if its.median(figure)]
            if not points:
                continue
            label = title if style == "-" else None
            axes.plot(
                *zip(*points, strict=True),
                style,
                marker="o",
                markersize=3,
                color=COLOURS[access_path],
                label=label,
            )
        for count, its in found:
            axes.annotate(
                f"{count}",
                (its.median(rate_of), its.median(p50_of)),
                fontsize=7,
                xytext=(3, -9),
                textcoords="offset points",
            )
    axes.set_xscale("log")
    logarithmic_ms(axes)
    axes.set_xlabel("puts per second (log)")
    axes.set_title("put: p50 (line) and p99 (dots) by number of clients", fontsize=9)
    axes.grid(alpha=0.3)
    axes.legend(fontsize=8)


def _draw_percentiles(axes: Any, document: dict[str, Any], task: str) -> None:
    """Plot the percentiles of the median round by throughput. Uses our own generator's runs, which keep every
    sample."""
    curves, colours = {}, []
    for access_path, title in document["ways"].items():
        mine = [
            run
            for run in document["runs"]
            if run["task"] == task and run["way"] == access_path and run["generator"] == "python"
        ]
        if mine:
            mine.sort(key=lambda run: float(run["ops_per_s"]))
            curves[title] = mine[len(mine) // 2]["percentile_curve"]
            colours.append(COLOURS[access_path])
    draw_percentiles(axes, curves, colours)
    axes.set_title(f"{task}, Python generator", fontsize=9)


def _draw_reads(axes: Any, document: dict[str, Any]) -> None:
    """Plot the median reads per second as bars, and each round as a point."""
    runs = document["runs"]
    reads = [task for task in task_names(runs) if task.startswith(("linearizable get", "serializable get"))]
    access_paths = list(document["ways"])
    width = 0.8 / len(access_paths)
    for position, access_path in enumerate(access_paths):
        for row, task in enumerate(reads):
            its = cell(runs, task, access_path)
            if its is None:
                continue
            x = row + (position - (len(access_paths) - 1) / 2) * width
            axes.bar(
                x,
                its.median(rate_of),
                width,
                color=COLOURS[access_path],
                label=document["ways"][access_path] if row == 0 else None,
            )
            rounds = [rate_of(run) for run in its.by_round.values()]
            axes.plot([x] * len(rounds), rounds, ".", color="black", markersize=3)
    axes.set_xticks(range(len(reads)), [task.replace(" get, ", "\nget, ") for task in reads], fontsize=7)
    axes.set_ylabel("gets per second")
    axes.set_title("get: medians, and every round as a point", fontsize=9)
    axes.grid(axis="y", alpha=0.3)
    if reads:
        axes.legend(fontsize=8)


def _draw_failovers(axes: Any, title: str, access_paths: dict[str, Any]) -> None:
    """Draw one row per trial, each ending shortly after writes resume."""
    row = 0
    last_ms = 0.0
    ticks = []
    for access_path, its in access_paths.items():
        first = row
        for trial in its["trials"]:
            moments = trial["acknowledged_at_ms"]
            axes.plot(moments, [row] * len(moments), "|", color=COLOURS[access_path], markersize=4)
            last_ms = max(last_ms, trial["first_success_ms"] or 0.0)
            row += 1
        ticks.append(((first + row - 1) / 2, its["title"]))
        row += 1
    axes.set_title(f"{title.removesuffix(', ms')}\neach stroke is an acknowledged write", fontsize=9)
    axes.axvline(0, color="black", linewidth=0.8)
    axes.set_xlim(-0.1 * last_ms - 50, 1.1 * last_ms + 50)
    axes.set_yticks([tick for tick, _ in ticks], [title for _, title in ticks], fontsize=7)
    axes.set_xlabel("ms since the fault; a row for each trial")
