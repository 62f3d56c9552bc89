"""The plots of `bench growth`: throughput and latency with few and many keys, and restart times."""

from pathlib import Path
from typing import Any

from bench.model.compare import Run
from bench.model.growth import GrowthDocument, Restart
from bench.results.plots import draw_percentiles, new_figure, save_figure

COLOURS = {"few": "#9ecae1", "many": "#1f77b4"}


def plot_growth(document: GrowthDocument, path: Path) -> None:
    figure, ((rates, percentiles, restarts),) = new_figure(3)
    flags = document["flags"]
    labels = {"few": f"{flags['few_keys']:,} keys", "many": f"{flags['keys']:,} keys"}
    _draw_rates(rates, document["runs"], labels)
    _draw_percentiles(percentiles, document["runs"], labels)
    _draw_restarts(restarts, document["restarts"], labels)
    save_figure(figure, path)


def _draw_rates(axes: Any, runs: list[Run], labels: dict[str, str]) -> None:
    """Plot the throughput, one point per round."""
    operations = list(dict.fromkeys(run["task"] for run in runs))
    for offset, (name, label) in zip((-0.1, 0.1), labels.items(), strict=True):
        mine = [run for run in runs if run["way"] == name]
        positions = [operations.index(run["task"]) + offset for run in mine]
        axes.plot(positions, [run["ops_per_s"] for run in mine], "o", color=COLOURS[name], label=label)
    axes.set_xticks(range(len(operations)), operations)
    axes.set_xlim(-0.5, len(operations) - 0.5)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("operations per second, round by round")
    axes.grid(axis="y", alpha=0.3)
    axes.legend(fontsize=8)


def _draw_percentiles(axes: Any, runs: list[Run], labels: dict[str, str]) -> None:
    """Plot the put percentiles of the median round."""
    curves, colours = {}, []
    for name, label in labels.items():
        mine = sorted(
            (run for run in runs if (run["way"], run["task"]) == (name, "put")),
            key=lambda run: float(run["ops_per_s"]),
        )
        if mine:
            curves[label] = mine[len(mine) // 2]["percentile_curve"]
            colours.append(COLOURS[name])
    draw_percentiles(axes, curves, colours)
    axes.set_title("put", fontsize=9)


def _draw_restarts(axes: Any, restarts: list[Restart], labels: dict[str, str]) -> None:
    for position, (name, label) in enumerate(labels.items()):
        times = [each["serving_ms"] for each in restarts if each["way"] == name]
        axes.plot([position] * len(times), times, "o", color=COLOURS[name], label=label, alpha=0.7)
    axes.set_xticks(range(len(labels)), list(labels.values()))
    axes.set_xlim(-0.5, len(labels) - 0.5)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("ms from SIGKILL to serving")
    axes.grid(axis="y", alpha=0.3)
