"""Writes the results of `make figures` into the README and the benchmarks page, and draws their plots."""

import json
import re
import sys
import textwrap
from pathlib import Path

from bench.results.compare_tables import (
    busiest_cpu_of,
    cell,
    error_lines,
    p50_of,
    p99_of,
    rate_of,
    ratio,
    task_names,
)
from bench.results.plots import new_figure, save_figure
from bench.results.plots_compare import draw_outages, draw_puts
from tests.manual.markup import table, text
from tests.manual.reference import ROOT

README, PAGE, IMAGES = "README.md", "docs/design/benchmarks.md", "docs/images"
PATHS = {
    "stock-leader": "at the leader",
    "stock-nodes": "at all nodes",
    "stock": "through a proxy",
    "proxy": "Python library, through a proxy",
}
PRODUCTION_PATHS = ("stock-nodes", "stock")
COMPARED = ("etcd", "stock")
"""The README's speeds are always those through a proxy, whichever path is faster."""
FAULTS = {"kill": "killed", "pause": "silent", "term": "stopped gracefully"}
BUSY_PUTS, BUSY_GETS, STEADY_PUTS = "put, 64 clients", "linearizable get, 64 clients", "put, 200 per second"
BUSY_LISTS, LOCKS = "list of ten keys, 64 clients", "take and release a free lock, 1 client"
FAILOVER_COLUMNS = {"etcd": "etcd", "stock-nodes": "raftd, at all nodes", "stock": "raftd, through a proxy"}
FAILOVER_LABELS = {"proxy": "raftd, Python library", **dict(reversed(FAILOVER_COLUMNS.items()))}
LINE_WIDTH = 130


def ratio_text(runs, task, path, figure=rate_of):
    """Return raftd's figure divided by etcd's, in bold if raftd is behind."""
    found = ratio(cell(runs, task, path), cell(runs, task, "etcd"), figure)
    if found is None:
        return ""
    shown = round(found.median, 1)
    is_behind = shown < 1 if figure is rate_of else shown > 1
    return f"**{shown}**" if is_behind else str(shown)


def bold_if_behind(values, texts, is_rate=False):
    """Return the texts for etcd and raftd, the second in bold if its value is the worse one."""
    (theirs, ours), (their_text, our_text) = values, texts
    is_behind = ours < theirs if is_rate else ours > theirs
    return their_text, f"**{our_text}**" if is_behind else our_text


def rounds_and_errors(document):
    """Return what stands below a table of ratios."""
    flags = document["flags"]
    rounds = f"Each figure is the median of {flags['rounds']} rounds."
    if not (errors := error_lines(document["runs"], document["ways"])):
        return f"{rounds} No operation failed."
    return f"{rounds} These operations failed:\n\n" + "\n".join(f"- {text(line)}" for line in errors)


def machine(document):
    host, versions = document["host"], document["versions"]
    sentences = (
        f"raftd {versions['raftd']} on Python {versions['python']} is compared with etcd {versions['etcd']}. "
        f"All servers and the client share {host['cores']} cores ({host['cpu']}) and one disk, whose "
        f"fdatasync takes {document['disk']['fdatasync_p50_ms']:.1f} ms. In the main set, strace adds "
        f"{document['flags']['sync_delay_ms']} ms to each sync of both systems, as a network volume would."
    )
    return textwrap.fill(sentences, LINE_WIDTH)


def production_tables(document):
    """Return the tables of latencies at a steady rate, and of closed loops."""
    runs = document["runs"]
    steady = {run["task"] for run in runs if run["rate"]}

    def ratios(task, figure):
        return [ratio_text(runs, task, path, figure) for path in PRODUCTION_PATHS]

    places = [PATHS[path] for path in PRODUCTION_PATHS]
    header = [f"{percentile} {place}" for percentile in ("p50", "p99") for place in places]
    tasks = task_names(runs)
    latencies = table(
        ["latency ÷ etcd's (lower is better)", *header],
        [[task, *ratios(task, p50_of), *ratios(task, p99_of)] for task in tasks if task in steady],
    )
    throughputs = table(
        ["throughput ÷ etcd's (higher is better)", *places],
        [[task, *ratios(task, rate_of)] for task in tasks if task not in steady],
    )
    return f"{latencies}\n\n{throughputs}\n\n{rounds_and_errors(document)}"


def rates(document):
    """Return the table of the closed loops."""
    runs = [run for run in document["runs"] if not run["rate"]]
    rows = [
        [
            task,
            f"{cell(runs, task, 'etcd').median(rate_of):,.0f}",
            *(ratio_text(runs, task, path) for path in PATHS),
        ]
        for task in task_names(runs)
    ]
    header = ["operations per second", "etcd", *(f"× {place}" for place in PATHS.values())]
    return f"{table(header, rows)}\n\n{rounds_and_errors(document)}"


def busiest(document):
    paths = ("stock-leader", "stock-nodes", "stock")

    def microseconds(task, path):
        return f"{1000 * cell(document['runs'], task, path).median(busiest_cpu_of):.0f}"

    rows = [
        [task, *(microseconds(task, path) for path in ("etcd", *paths))]
        for task in ("put, 256 clients", "linearizable get, 256 clients")
    ]
    return table(["µs of CPU per operation", "etcd", *map(PATHS.get, paths)], rows)


def failovers(document):
    rows, trials = [], document["flags"]["trials"]
    for fault, how in FAULTS.items():
        results = [document["failover"][fault][path] for path in FAILOVER_COLUMNS]
        gaps = [result["summary_ms"]["unavailable"] for result in results]
        waits = [result["summary_ms"]["longest_wait"]["max"] for result in results]
        errors = [sum(result["errors"].values()) for result in results]
        texts = [f"{gap['p50']:,.0f} / {gap['max']:,.0f}" for gap in gaps]
        rows += [
            [
                f"leader {how}: ms without a write, median / worst",
                *marked([gap["p50"] for gap in gaps], texts),
            ],
            [
                f"leader {how}: longest wait of a call, in s",
                *marked_numbers([round(ms / 1000, 1) for ms in waits]),
            ],
            [f"leader {how}: failed writes, at {results[0]['rate']:g} per second", *marked_numbers(errors)],
        ]
    return table([f"in {trials} trials", *FAILOVER_COLUMNS.values()], rows)


def marked(values, texts):
    """Return the texts, those in bold whose value is greater than the first, which is etcd's."""
    return [
        f"**{shown}**" if value > values[0] else shown for value, shown in zip(values, texts, strict=True)
    ]


def marked_numbers(values):
    return marked(values, [f"{value:,}" for value in values])


def distances(*documents):
    def medians(runs, task):
        values = [round(cell(runs, task, path).median(p50_of), 1) for path in COMPARED]
        return bold_if_behind(values, map(str, values))

    rows = [
        [
            f"{task}, {document['flags']['round_trip_ms']:g} ms apart",
            *medians(document["runs"], task),
        ]
        for document in documents
        for task in task_names(document["runs"])
    ]
    return table(["median latency in ms", "etcd", "through a proxy"], rows)


def mebibytes(run):
    return run["anonymous_bytes"] / 2**20


def summary(document):
    """Return the main figures, through a proxy."""

    def row(title, task, figure, form):
        values = [cell(document["runs"], task, path).median(figure) for path in COMPARED]
        return [title, *bold_if_behind(values, [format(it, form) for it in values], figure is rate_of)]

    idle = [document["idle_cpu_share"][path] for path in ("etcd", "proxy")]
    rows = [
        row("puts per second, 64 clients", BUSY_PUTS, rate_of, ",.0f"),
        row("linearizable gets per second, 64 clients", BUSY_GETS, rate_of, ",.0f"),
        row("lists of ten keys per second, 64 clients", BUSY_LISTS, rate_of, ",.0f"),
        row("free locks taken and released per second, 1 client", LOCKS, rate_of, ",.0f"),
        row("ms for a put at 200 per second, median", STEADY_PUTS, p50_of, ".1f"),
        row("ms for a put at 200 per second, p99", STEADY_PUTS, p99_of, ".1f"),
        row("MiB allocated by all servers, while 64 clients put", BUSY_PUTS, mebibytes, ",.0f"),
        [
            "share of a core that all servers use when idle",
            *bold_if_behind(idle, [f"{it:.0%}" for it in idle]),
        ],
    ]
    return table(["", "etcd", "raftd, through a proxy"], rows)


def headline(production, plaintext):
    """Return the README's table, with the better figure of each row in bold."""

    def row(title, values, form, better=min):
        return [title, *(f"**{it:{form}}**" if it == better(values) else f"{it:{form}}" for it in values)]

    def medians(task, figure):
        return [cell(production["runs"], task, path).median(figure) for path in COMPARED]

    def outages(fault):
        return [plaintext["failover"][fault][path]["summary_ms"]["unavailable"]["p50"] for path in COMPARED]

    rows = [
        row("puts per second, 64 clients", medians(BUSY_PUTS, rate_of), ",.0f", max),
        row("linearizable gets per second, 64 clients", medians(BUSY_GETS, rate_of), ",.0f", max),
        row("ms without a write when the leader crashes", outages("kill"), ",.0f"),
        row("ms without a write when its machine vanishes", outages("pause"), ",.0f"),
        row("ms for a put at a light load", medians(STEADY_PUTS, p50_of), ".1f"),
        row("locks per second, 1 client", medians(LOCKS, rate_of), ",.0f", max),
        row("MiB allocated by all servers, while 64 clients put", medians(BUSY_PUTS, mebibytes), ",.0f"),
    ]
    return table(["the better figure is bold", "etcd", "raftd"], rows)


def plain_python(document):
    """Return the sentence about programs that are not compiled."""
    runs = document["runs"]
    puts, gets, latency = (
        ratio(cell(runs, task, "stock"), cell(runs, task, "etcd"), figure).median
        for task, figure in ((BUSY_PUTS, rate_of), (BUSY_GETS, rate_of), (STEADY_PUTS, p50_of))
    )
    return (
        f"In one round, plain Python reaches {puts:.1f} times etcd's rate of puts and {gets:.1f} times its "
        f"rate of gets, and its median put takes {latency:.1f} times as long."
    )


BLOCKS = {
    (README, "headline"): (headline, "production", "plaintext"),
    (PAGE, "summary"): (summary, "production"),
    (PAGE, "machine"): (machine, "production"),
    (PAGE, "production"): (production_tables, "production"),
    (PAGE, "plain"): (plain_python, "uncompiled"),
    (PAGE, "rates"): (rates, "plaintext"),
    (PAGE, "busiest"): (busiest, "plaintext"),
    (PAGE, "failovers"): (failovers, "plaintext"),
    (PAGE, "distances"): (distances, "zones", "regions"),
    (PAGE, "distant failovers"): (failovers, "regions"),
}
"""For each page and block: the function that writes it, and the Makefile's comparisons that it needs."""


def fill(page, name, block):
    """Replace what stands between `<!-- figures: NAME -->` and `<!-- end -->`."""
    pattern = rf"(?s)(?<=<!-- figures: {name} -->).*?(?=<!-- end -->)"
    content, count = re.subn(pattern, lambda _: f"\n\n{block}\n\n", page.read_text())
    assert count == 1, name
    page.write_text(content)


def fill_pages(root, documents):
    """Fill each block whose comparisons are there, and return a line about each of the others."""
    outdated = []
    for (page, name), (write, *needed) in BLOCKS.items():
        if missing := [comparison for comparison in needed if comparison not in documents]:
            outdated.append(f"{page}: the block '{name}' is outdated, for lack of {' and '.join(missing)}")
        else:
            fill(root / page, name, write(*map(documents.get, needed)))
    return outdated


def draw(folder, document):
    figure, (panels,) = new_figure(2)
    ways = {path: f"raftd, {place}" for path, place in PATHS.items()} | {"etcd": "etcd"}
    draw_puts(*panels, document | {"ways": ways})
    save_figure(figure, folder / "latency.png")
    figure, (panels,) = new_figure(2)
    for axes, fault in zip(panels, ("kill", "pause"), strict=True):
        results = document["failover"][fault]
        labelled = {path: results[path] | {"title": label} for path, label in FAILOVER_LABELS.items()}
        draw_outages(axes, f"The leader is {FAULTS[fault]}", labelled)
    panels[1].sharex(panels[0])
    panels[0].set_xlim(0, 1.15 * max(axes.dataLim.x1 for axes in panels))
    save_figure(figure, folder / "failover.png")


def main(folder):
    found = {path.stem: json.loads(path.read_text()) for path in Path(folder).glob("*.json")}
    documents = {name: document for name, document in found.items() if not document["interrupted"]}
    outdated = fill_pages(ROOT, documents)
    if "plaintext" in documents:
        draw(ROOT / IMAGES, documents["plaintext"])
    if outdated:
        sys.exit("\n".join([*outdated, "`make missing-figures` repeats only the comparisons that failed."]))


if __name__ == "__main__":
    main(*sys.argv[1:])
