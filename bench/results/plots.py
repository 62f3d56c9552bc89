"""Plots results, if matplotlib is installed.

matplotlib is imported only when a plot is requested.
"""

import io
import os
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, get_args

import click
lazy import matplotlib
lazy from matplotlib import pyplot
lazy from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from bench.model.failover import FailoverDocument, TrialFigures
from bench.model.load import LoadDocument
from bench.results.document import check_writable, write_result
from bench.trials.faults import display_name

FORMATS = (".png", ".svg", ".pdf")
_WIDTH_IN, _HEIGHT_IN, _DPI = 11.0, 4.5, 120
_Milestone = Literal["detected_ms", "elected_ms", "first_commit_ms", "table_updated_ms", "first_success_ms"]
_MILESTONE_COLOURS: dict[_Milestone, str] = dict(
    zip(get_args(_Milestone), ("#ff7f0e", "#d62728", "#9467bd", "#1f77b4", "#2ca02c"), strict=True)
)


def check_plotting(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """An option callback that checks that matplotlib is installed and that the file can be written."""
    if path is None:
        return None
    if path.suffix not in FORMATS:
        raise click.BadParameter(f"{path} does not end in one of {', '.join(FORMATS)}", context, parameter)
    if find_spec("matplotlib") is None:
        # A delivered installation belongs to root, and the package's has no pip.
        can_install = os.access(sys.prefix, os.W_OK) and find_spec("pip")
        how = f" ({shlex.quote(sys.executable)} -m pip install matplotlib)" if can_install else ""
        text = f"needs matplotlib{how}; `raftd-bench measure` draws its charts without it"
        raise click.BadParameter(text, context, parameter)
    return check_writable(context, parameter, path)


def new_figure(columns: int, *, rows: int = 1) -> tuple[Any, Any]:
    matplotlib.use("Agg")
    size: Any = (_WIDTH_IN, _HEIGHT_IN * rows)
    figure_and_axes: tuple[Any, Any] = pyplot.subplots(rows, columns, figsize=size, dpi=_DPI, squeeze=False)
    return figure_and_axes


def save_figure(figure: Any, path: Path) -> None:
    figure.tight_layout()
    drawn = io.BytesIO()
    figure.savefig(drawn, format=path.suffix.removeprefix("."))
    pyplot.close(figure)
    write_result(path, drawn.getvalue())


def draw_percentiles(
    axes: Any, curves: dict[str, list[tuple[float, float]]], colours: list[str] | None = None
) -> None:
    """Plot latency by percentile, with 90, 99, 99.9, … evenly spaced to expand the tail."""
    for position, (name, curve) in enumerate(curves.items()):
        colour = colours[position] if colours else None
        points = [(1 / (1 - share), latency_ms) for share, latency_ms in curve if share < 1]
        axes.plot([x for x, _ in points], [y for _, y in points], label=name, color=colour)
    axes.set_xscale("log")
    logarithmic_ms(axes)
    ticks = [2, 10, 100, 1000, 10_000]
    axes.set_xticks(ticks, [f"{100 * (1 - 1 / tick):g} %" for tick in ticks], minor=False)
    axes.set_xticks([], minor=True)
    axes.set_xlabel("percentile")
    axes.grid(alpha=0.3)
    if len(curves) > 1:
        axes.legend(fontsize=8)


def logarithmic_ms(axes: Any) -> None:
    axes.set_yscale("log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.set_ylabel("latency in ms")


def plot_load(document: LoadDocument, path: Path) -> None:
    """Plot one load run: a time series and the latency percentiles."""
    figure, ((over_time, percentiles),) = new_figure(2)
    seconds = [point["second"] for point in document["series"]]
    over_time.bar(
        seconds, [point["operations"] for point in document["series"]], 1.0, align="edge", color="#9ecae1"
    )
    over_time.set_xlabel("second")
    over_time.set_ylabel("operations in it")
    latency_axes = over_time.twinx()
    middles = [second + 0.5 for second in seconds]
    latency_axes.plot(
        middles, [point["p99_ms"] for point in document["series"]], color="#d62728", label="p99"
    )
    latency_axes.plot(
        middles, [point["p50_ms"] for point in document["series"]], color="#ff9896", label="p50"
    )
    latency_axes.set_ylabel("latency in ms")
    latency_axes.set_ylim(bottom=0)
    latency_axes.legend(loc="lower right")
    draw_percentiles(percentiles, {"": document["percentile_curve"]})
    flags = document["flags"]
    figure.suptitle(f"{flags['operation']}, {flags['clients']} clients, {document['ops_per_s']:,.0f}/s")
    save_figure(figure, path)


def plot_failover(document: FailoverDocument, path: Path) -> None:
    """Plot a row for each fault: the acknowledged writes around it, and the distribution of the
    milestones."""
    faults = document["faults"]
    figure, rows = new_figure(2, rows=len(faults))
    for (timeline, distribution), (fault, figures) in zip(rows, faults.items(), strict=True):
        _draw_timeline(timeline, figures["trials"])
        _draw_milestones(distribution, figures["trials"])
        timeline.set_title(
            f"{display_name(fault)} of the leader, {len(figures['trials'])} trials", fontsize=10
        )
    save_figure(figure, path)


def _draw_timeline(axes: Any, trials: list[TrialFigures]) -> None:
    """Draw the acknowledged writes and milestones, one row per trial."""
    slowest = max((trial["first_success_ms"] or 0.0 for trial in trials), default=0.0)
    for row, trial in enumerate(trials, 1):
        acknowledged = trial["acknowledged_at_ms"]
        axes.plot(acknowledged, [row] * len(acknowledged), "|", color="#555555", markersize=4)
        for name, colour in _MILESTONE_COLOURS.items():
            if trial[name] is not None:
                axes.plot([trial[name]], [row], "o", color=colour, markersize=3)
    axes.axvline(0, color="black", linewidth=0.8)
    axes.set_xlim(-0.4 * slowest - 20, 1.4 * slowest + 20)
    axes.set_xlabel("ms since the fault; each tick marks an acknowledged write")
    axes.set_ylabel("trial")
    axes.yaxis.get_major_locator().set_params(integer=True)


def _draw_milestones(axes: Any, trials: list[TrialFigures]) -> None:
    """Draw the cumulative distribution of each milestone's time over the trials."""
    for name, colour in _MILESTONE_COLOURS.items():
        moments = sorted(ms for trial in trials if (ms := trial[name]) is not None)
        shares = [rank / len(trials) for rank in range(len(moments) + 1)]
        label = name.removesuffix("_ms").replace("_", " ")
        axes.step([0, *moments], shares, where="post", color=colour, label=label)
    axes.set_xlabel("ms since the fault")
    axes.set_ylabel("fraction of trials that reached the milestone")
    axes.set_xlim(left=0)
    axes.set_ylim(0, 1.02)
    axes.grid(alpha=0.3)
    axes.legend(loc="lower right")
