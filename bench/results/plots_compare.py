"""The plots of `bench compare`: throughput, latency percentiles, reads, and failovers."""

from pathlib import Path
from typing import Any

from bench.comparison import EQUAL_RATE, PUTS
from bench.model.compare import CompareResults, PathFailovers
from bench.results.compare_tables import FAULT_TITLES, Figure, cell, p99_of, rate_of, task_names
from bench.results.plots import draw_percentiles, new_figure, save_figure
from bench.tables import number

COLOURS = {
    "proxy": "#1f77b4",
    "leader": "#2ca02c",
    "stock": "#17becf",
    "stock-leader": "#9467bd",
    "stock-nodes": "#8c564b",
    "etcd": "#d62728",
    "third": "#ff7f0e",
}
CLOSED_LOOP_TASK = "put, 64 clients"


def plot_compare(document: CompareResults, path: Path) -> None:
    figure, ((rates, latencies), (percentiles, open_loop), *rows) = new_figure(2, rows=5)
    draw_puts(rates, latencies, document)
    _draw_percentiles(percentiles, document, CLOSED_LOOP_TASK)
    _draw_percentiles(open_loop, document, EQUAL_RATE.name)
    unused = [axes for row in rows for axes in row]
    _draw_reads(unused.pop(0), document)
    for fault, access_paths in document["failover"].items():
        draw_outages(unused.pop(0), FAULT_TITLES[fault], access_paths)
    for axes in unused:
        axes.set_visible(False)
    save_figure(figure, path)


def draw_puts(rates: Any, latencies: Any, document: CompareResults) -> None:
    """Draw the throughput and the p99 latency of puts, as a group of bars for each number of clients."""
    runs = document["runs"]
    tasks = [task for task in task_names(runs) if task in {put.name for put in PUTS}]
    labels = [task.removeprefix("put, ") for task in tasks]
    for axes, value_of, title in (
        (rates, rate_of, "Puts per second; longer is better"),
        (latencies, p99_of, "99 % of the puts take at most this many ms; shorter is better"),
    ):
        _draw_groups(axes, document, dict(zip(tasks, labels, strict=True)), value_of)
        axes.set_title(title, fontsize=10)
    if tasks:
        rates.legend(fontsize=8, loc="upper right")


def _draw_groups(axes: Any, document: CompareResults, labels: dict[str, str], value_of: Figure) -> None:
    """Draw a group of bars for each task, with the median of each access path."""
    height = 0.85 / len(document["ways"])
    for position, (access_path, title) in enumerate(document["ways"].items()):
        cells = [cell(document["runs"], task, access_path) for task in labels]
        values = {
            row: value for row, result in enumerate(cells) if result and (value := result.median(value_of))
        }
        rows = [row + (position - (len(document["ways"]) - 1) / 2) * height for row in values]
        bars = axes.barh(rows, list(values.values()), height, color=COLOURS[access_path], label=title)
        axes.bar_label(bars, [number(value) for value in values.values()], padding=2, fontsize=7)
    axes.set_yticks(range(len(labels)), list(labels.values()))
    _finish_bars(axes)


def _finish_bars(axes: Any) -> None:
    """Remove the scale and most of the frame from a bar chart. Each bar is labelled with its number
    instead."""
    axes.invert_yaxis()
    axes.margins(x=0.12, y=0.02)
    axes.set_xticks([])
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def _draw_percentiles(axes: Any, document: CompareResults, task: str) -> None:
    """Plot the percentiles of the median round by throughput. Uses our own generator's runs, which keep every
    sample."""
    curves = {}
    colours = []
    for access_path, title in document["ways"].items():
        runs = [
            run
            for run in document["runs"]
            if run["task"] == task and run["way"] == access_path and run["generator"] == "python"
        ]
        if runs:
            runs.sort(key=lambda run: float(run["ops_per_s"]))
            curves[title] = runs[len(runs) // 2]["percentile_curve"]
            colours.append(COLOURS[access_path])
    draw_percentiles(axes, curves, colours)
    axes.set_title(f"{task}, Python generator", fontsize=9)


def _draw_reads(axes: Any, document: CompareResults) -> None:
    tasks = task_names(document["runs"])
    reads = [task for task in tasks if task.startswith(("linearizable get", "serializable get"))]
    _draw_groups(axes, document, {task: task.replace(" get, ", ",\n") for task in reads}, rate_of)
    axes.set_title("Gets per second; longer is better", fontsize=10)


def draw_outages(axes: Any, title: str, access_paths: dict[str, PathFailovers]) -> None:
    """Draw a bar for each trial, as long as its time without a write."""
    row = 0
    ticks = {}
    for access_path, figures in access_paths.items():
        outages = [trial["unavailable_ms"] or 0.0 for trial in figures["trials"]]
        bars = axes.barh(range(row, row + len(outages)), outages, color=COLOURS[access_path])
        axes.bar_label(bars, [f"{number(ms)} ms" for ms in outages], padding=2, fontsize=7)
        ticks[row + (len(outages) - 1) / 2] = figures["title"].replace(", ", ",\n", 1)
        row += len(outages) + 1
    axes.set_title(f"{title.removesuffix(', ms')}\ntime without a write in each trial", fontsize=10)
    axes.set_yticks(list(ticks), list(ticks.values()), fontsize=9)
    _finish_bars(axes)
