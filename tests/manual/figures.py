"""Writes the results of `make figures` into the README and the benchmarks page, and draws their plots."""

import json
import re
import sys
from pathlib import Path

from bench.results.compare_tables import (
    COMPILED,
    busiest_cpu_of,
    cell,
    p50_of,
    p99_of,
    rate_of,
    ratio,
    task_names,
)
from bench.results.plots import new_figure, save_figure
from bench.results.plots_compare import _draw_failovers, _draw_rates
from tests.manual.markup import table
from tests.manual.reference import ROOT

PAGE, IMAGES = ROOT / "docs" / "design" / "benchmarks.md", ROOT / "docs" / "images"
PATHS = {
    "stock-leader": "at the leader",
    "stock-nodes": "at all nodes",
    "stock": "through a proxy",
    "proxy": "Python library, through a proxy",
}
PRODUCTION_PATHS = {"stock-nodes": "at the nodes", "stock": "through a proxy"}
BUSY_PUTS, BUSY_GETS, STEADY_PUTS = "put, 64 clients", "linearizable get, 64 clients", "put, 200 per second"
BUSY_LISTS, LOCKS = "list of ten keys, 64 clients", "take and release a free lock, 1 client"


def ratio_text(runs, task, path):
    found = ratio(cell(runs, task, path), cell(runs, task, "etcd", COMPILED))
    return "" if found is None else f"{found.median:.1f}"


def rates(runs):
    """Return the table of the closed loops."""
    runs = [run for run in runs if not run["rate"]]
    rows = [
        [task, f"{etcd.median(rate_of):,.0f}", *(ratio_text(runs, task, path) for path in PATHS)]
        for task in task_names(runs)
        if (etcd := cell(runs, task, "etcd", COMPILED))
    ]
    return table(["operations per second", "etcd", *(f"× {it}" for it in PATHS.values())], rows)


def by_path(runs, task, figure, form):
    return [
        format(figure(cell(runs, task, path)), form)
        for path in ("etcd", "stock-leader", "stock-nodes", "stock")
    ]


def busiest(runs):
    rows = [
        [task, *by_path(runs, task, lambda its: 1000 * its.median(busiest_cpu_of), ".0f")]
        for task in ("put, 256 clients", "linearizable get, 256 clients")
    ]
    return table(["µs of CPU per operation", "etcd", *list(PATHS.values())[:3]], rows)


def outage(document, fault, path):
    its = document["failover"][fault][path]
    gap = its["summary_ms"]["unavailable"]
    return f"{gap['p50']:,.0f} / {gap['max']:,.0f}, {sum(its['errors'].values()):,} errors"


def failovers(documents):
    rows = [
        [f"{signal}, {name}", outage(document, fault, "etcd"), outage(document, fault, "stock")]
        for fault, signal in (("kill", "SIGKILL"), ("pause", "SIGSTOP"), ("term", "SIGTERM"))
        for name, document in documents.items()
    ]
    return table(["ms without a write, median / worst", "etcd", "through a proxy"], rows)


def distances(documents):
    rows = [
        [
            f"{task}, {name}",
            *(f"{cell(it['runs'], task, path).median(p50_of):.1f}" for path in ("etcd", "stock")),
        ]
        for name, it in list(documents.items())[1:]
        for task in task_names(it["runs"])
    ]
    return table(["median latency in ms", "etcd", "through a proxy"], rows)


def production(document):
    """Return the tables of latencies at a steady rate, and of closed loops."""
    runs = document["runs"]
    steady = {run["task"] for run in runs if run["rate"]}

    def ratios(task, figure):
        etcd = cell(runs, task, "etcd")
        return [f"{ratio(cell(runs, task, path), etcd, figure).median:.1f}" for path in PRODUCTION_PATHS]

    places = PRODUCTION_PATHS.values()
    latencies = table(
        ["latency ÷ etcd's (lower is better)", *(f"{name} {it}" for name in ("p50", "p99") for it in places)],
        [[it, *ratios(it, p50_of), *ratios(it, p99_of)] for it in task_names(runs) if it in steady],
    )
    throughputs = table(
        ["throughput ÷ etcd's (higher is better)", *places],
        [[it, *ratios(it, rate_of)] for it in task_names(runs) if it not in steady],
    )
    return f"{latencies}\n\n{throughputs}"


def summary(runs, near):
    """Return the README's table."""

    def row(title, task, figure, form):
        return [title, *(format(cell(runs, task, path).median(figure), form) for path in ("etcd", "stock"))]

    def outages(title, fault):
        return [title, *(outage(near, fault, path) for path in ("etcd", "stock"))]

    rows = [
        outages("leader's process killed: ms without a write, median / worst", "kill"),
        outages("leader silent, as if its machine had vanished: the same", "pause"),
        row("puts per second, 64 clients", BUSY_PUTS, rate_of, ",.0f"),
        row("linearizable gets per second, 64 clients", BUSY_GETS, rate_of, ",.0f"),
        row("lists of ten keys per second, 64 clients", BUSY_LISTS, rate_of, ",.0f"),
        row("free locks taken and released per second, 1 client", LOCKS, rate_of, ",.0f"),
        row("ms for a put at 200 per second, median", STEADY_PUTS, p50_of, ".1f"),
        row("ms for a put at 200 per second, p99", STEADY_PUTS, p99_of, ".1f"),
    ]
    return table(["", "etcd", "raftd"], rows)


def plain_python(runs):
    """Return the README's sentence about programs that are not compiled."""
    puts, gets, latency = (
        ratio(cell(runs, task, "stock"), cell(runs, task, "etcd"), figure).median
        for task, figure in ((BUSY_PUTS, rate_of), (BUSY_GETS, rate_of), (STEADY_PUTS, p50_of))
    )
    return (
        f"Plain Python reaches {puts:.1f} times etcd's rate of puts and {gets:.1f} times its rate of gets, "
        f"and its median put takes {latency:.1f} times as long."
    )


def fill(page, **blocks):
    """Replace what stands between `<!-- figures: NAME -->` and `<!-- end -->`."""
    content = page.read_text()
    for name, block in blocks.items():
        content, count = re.subn(
            rf"(?s)(?<=<!-- figures: {name} -->).*?(?=<!-- end -->)", f"\n\n{block}\n\n", content
        )
        assert count == 1, name
    page.write_text(content)


def main(folder):
    names = {"0": "loopback", "2": "2 ms apart", "40": "40 ms apart"}
    documents = {name: json.loads((Path(folder) / f"{it}.json").read_text()) for it, name in names.items()}
    near = documents["loopback"]
    compiled, plain = (
        json.loads((Path(folder) / f"{name}.json").read_text()) for name in ("production", "plain")
    )
    fill(ROOT / "README.md", summary=summary(compiled["runs"], near), plain=plain_python(plain["runs"]))
    runs = near["runs"]
    fill(
        PAGE,
        production=production(compiled),
        rates=rates(runs),
        busiest=busiest(runs),
        failovers=failovers(documents),
        distances=distances(documents),
    )
    figure, ((axes,),) = new_figure(1)
    _draw_rates(
        axes,
        near | {"ways": {path: near["ways"][path] for path in ("stock-leader", "stock", "proxy", "etcd")}},
    )
    save_figure(figure, IMAGES / "latency.png")
    figure, ((axes,),) = new_figure(1)
    _draw_failovers(axes, "The leader is killed", near["failover"]["kill"])
    save_figure(figure, IMAGES / "failover.png")


if __name__ == "__main__":
    main(*sys.argv[1:])
