"""Writes the results of `make figures` into the README and the benchmarks page, and draws their plots."""

import json
import re
import sys
import textwrap
from pathlib import Path
from statistics import median

from bench.comparison import STEADY_STATE
from bench.config import COMPACTION_INTERVAL_S, COMPARE_KEY_SPACE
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
from docs.generators.markup import table, text
from docs.generators.reference import ROOT
from raftd.store.limits import FLUSH_DELAY_MS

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
BUSY_PUTS, STEADY_PUTS = "put, 64 clients", "put, 200 per second"
FAILOVER_COLUMNS = {"etcd": "etcd", "stock-nodes": "raftd, at all nodes", "stock": "raftd, through a proxy"}
FAILOVER_ROWS = ("ms without a write", "longest wait of a call, in s", "failed writes in all trials")
FAILOVER_LABELS = {"proxy": "raftd, Python library", **dict(reversed(FAILOVER_COLUMNS.items()))}
LINE_WIDTH = 130
COMMANDS, LARGE_STORE, LONG_STEPS, NGINX, ORDINARY_LOAD, QUEUES = OF_OTHER_MODULES = (
    *("commands", "large store", "long steps", "nginx", "ordinary load", "queues"),
)
"""These blocks are measured and written by the modules of their subjects."""
PLAIN_TASKS = {
    "put, 1 client": "stock-leader",
    BUSY_PUTS: "stock-leader",
    "linearizable get, 256 clients": "stock-nodes",
}
"""Each with the path that calls the compiled members as the third cluster's are called."""


def compared(samples, decimals=0):
    """Return a cell for each list of measurements: the median and the range."""
    shown = ([f"{pick(values):,.{decimals}f}" for pick in (median, min, max)] for values in samples)
    return [middle if low == high else f"{middle} ({low}–{high})" for middle, low, high in shown]


def medians(document, task, figure, paths=("stock",), base="etcd"):
    """Return the cells for `base` and these paths; empty for a path on which the task does not run. A path's
    figure is the base's median times its ratio, which its own median could contradict on a noisy machine."""
    first, *others = (cell(document["runs"], task, path) for path in (base, *paths))
    middle, shape = first.median(figure), ",.1f" if figure in (p50_of, p99_of) else ",.0f"

    def shown(its):
        quartiles = f" ({its.low:.2f}–{its.high:.2f})" if len(first.by_round) > 1 else ""
        return f"{middle * its.median:{shape}}, {its.median:.2f}×{quartiles}"

    ratios = (ratio(runs, first, figure) for runs in others)
    return [f"{middle:{shape}}", *(shown(its) if its else "" for its in ratios)]


def outages(document, fault, paths=COMPARED):
    """Return the cells for the time without a write."""
    results = document["failover"][fault]
    return compared([[trial["unavailable_ms"] for trial in results[path]["trials"]] for path in paths])


def failed_writes(document, fault, paths=COMPARED):
    """Return the cells for the writes that failed in all trials."""
    return [f"{sum(document['failover'][fault][path]['errors'].values()):,}" for path in paths]


def rounds_and_errors(document):
    """Return what stands below a table of ratios."""
    flags, runs = document["flags"], document["runs"]
    seconds = flags["compacting_seconds" if task_names(runs) == [STEADY_STATE.name] else "seconds"]
    count = max(run["round"] for run in runs)
    rounds = (
        f"These are {count} rounds of {seconds:g} s." if count > 1 else f"This is one round of {seconds:g} s."
    )
    if not (errors := error_lines(document["runs"], document["ways"])):
        return f"{rounds} No operation failed."
    return f"{rounds} These operations failed:\n\n" + "\n".join(f"- {text(line)}" for line in errors)


def machine(document):
    host, versions = document["host"], document["versions"]
    sentences = (
        f"raftd {versions['raftd']} on Python {versions['python']} is compared with etcd {versions['etcd']}. "
        f"All servers and the client share {host['cores']} cores ({host['cpu']}) and one disk, whose "
        f"fdatasync takes {document['disk']['fdatasync_p50_ms']:.1f} ms. In the main set, each sync of both "
        f"systems is delayed by {document['flags']['sync_delay_ms']} ms, as on a network volume."
    )
    return textwrap.fill(sentences, LINE_WIDTH)


def production_tables(document):
    """Return the tables of latencies at a steady rate, and of closed loops."""
    rows = [
        [f"{task}, {name}", *medians(document, task, figure, PRODUCTION_PATHS)]
        for task, name, figure in latencies(document)
    ]
    header = ["latency in ms", "etcd", *map(PATHS.get, PRODUCTION_PATHS)]
    return f"{table(header, rows)}\n\n{rates(document, PRODUCTION_PATHS)}"


def latencies(document):
    """Yield the task, name and figure of each latency to show. A p99 needs runs that include a flush."""
    has_flushes = 1000 * document["flags"]["seconds"] >= FLUSH_DELAY_MS
    for task, rate in {run["task"]: run["rate"] for run in document["runs"]}.items():
        if rate or task == BUSY_PUTS:
            yield task, "p50", p50_of
        if rate and has_flushes:
            yield task, "p99", p99_of


def control(document):
    """Return how far a second etcd is from the first, in the rows of `production_tables`."""
    runs = document["runs"]
    rows = [(task, figure) for task, _, figure in latencies(document)]
    rows += [(task, rate_of) for task in closed_loops(document)]
    ratios = [ratio(cell(runs, task, "third"), cell(runs, task, "etcd"), figure) for task, figure in rows]
    sentences = (
        f"As a control, a second etcd ran in the same rounds. In these {len(rows)} rows, the two "
        f"differ by at most {max(abs(its.median - 1) for its in ratios):.0%}, and the quartiles of their "
        f"ratio include 1 in {sum(its.low <= 1 <= its.high for its in ratios)}."
    )
    return textwrap.fill(sentences, LINE_WIDTH)


def main_set(document):
    return f"{production_tables(document)}\n\n{control(document)}"


def closed_loops(document):
    return task_names([run for run in document["runs"] if not run["rate"]])


def rates(document, paths=tuple(PATHS)):
    """Return the table of the closed loops."""
    rows = [[task, *medians(document, task, rate_of, paths)] for task in closed_loops(document)]
    header = ["operations per second", "etcd", *map(PATHS.get, paths)]
    return f"{table(header, rows)}\n\n{rounds_and_errors(document)}"


def busiest(document):
    paths = ("stock-leader", "stock-nodes", "stock")
    rows = [
        [task, *medians(document, task, microseconds, paths)]
        for task in ("put, 256 clients", "linearizable get, 256 clients")
    ]
    return table(["µs of CPU per operation", "etcd", *map(PATHS.get, paths)], rows)


def failovers(document, default_timeouts=None):
    """With `default_timeouts`, etcd has a column from there too."""
    columns = {heading: (document, path) for path, heading in FAILOVER_COLUMNS.items()}
    if default_timeouts:
        equal = columns.pop("etcd")
        columns = {"etcd": (default_timeouts, "etcd"), "etcd, with raftd's timeouts": equal} | columns
    rows, trials = [], document["flags"]["trials"]
    for fault, how in FAULTS.items():
        cells = [_failover_cells(source, fault, path) for source, path in columns.values()]
        for name, *row in zip(FAILOVER_ROWS, *cells, strict=True):
            rows.append([f"leader {how}: {name}", *row])
    return table([f"in {trials} trials", *columns], rows)


def _failover_cells(document, fault, path):
    wait_ms = document["failover"][fault][path]["summary_ms"]["longest_wait"]["max"]
    return [
        *outages(document, fault, [path]),
        f"{wait_ms / 1000:.1f}",
        *failed_writes(document, fault, [path]),
    ]


def distances(*documents):
    rows = [
        [f"{task}, {document['flags']['round_trip_ms']:g} ms apart", *medians(document, task, p50_of)]
        for document in documents
        for task in task_names(document["runs"])
    ]
    return table(["median latency in ms", "etcd", "through a proxy"], rows)


def plain_python(document):
    rows = [
        [task, *medians(document, task, rate_of, ["third"], base=path)] for task, path in PLAIN_TASKS.items()
    ]
    return f"{table(['operations per second', 'compiled', 'plain'], rows)}\n\n{rounds_and_errors(document)}"


def mebibytes(run):
    return run["anonymous_bytes"] / 2**20


def microseconds(run):
    seconds_per_1000 = busiest_cpu_of(run)
    return seconds_per_1000 and 1000 * seconds_per_1000


def resources(document):
    idle = [f"{document['idle_cpu_share'][path]:.0%}" for path in ("etcd", "proxy")]
    rows = [
        ["MiB allocated at 200 puts per second", *medians(document, STEADY_PUTS, mebibytes)],
        ["MiB allocated while 64 clients put", *medians(document, BUSY_PUTS, mebibytes)],
        ["share of a core when idle, measured once", *idle],
    ]
    return table(["all servers together", "etcd", "raftd, with a proxy"], rows)


STEADY_ROWS = {
    "throughput with 64 clients, puts/s": rate_of,
    "median write latency at that load, ms": p50_of,
    "p99 write latency at that load, ms": p99_of,
}


def steady_table(document, paths, header):
    rows = [
        [name, *medians(document, STEADY_STATE.name, figure, paths)] for name, figure in STEADY_ROWS.items()
    ]
    return table(["", "etcd", *header], rows)


def steady_state(document):
    paths = [path for path in PRODUCTION_PATHS if path in document["ways"]]
    return f"{steady_table(document, paths, map(PATHS.get, paths))}\n\n{rounds_and_errors(document)}"


def readme_speed(document):
    """Return the README's table of throughput and latency, and its conditions."""
    flags = document["flags"]
    conditions = (
        f"The clients overwrite {COMPARE_KEY_SPACE:,} keys for {flags['compacting_seconds']:g} s, and both "
        f"systems are compacted every {COMPACTION_INTERVAL_S:g} s. They use TLS and authentication, and each "
        f"sync is delayed by {flags['sync_delay_ms']} ms. raftd is compiled by mypyc, on Python "
        f"{document['versions']['python']}."
    )
    shown = steady_table(document, ["stock"], ["raftd, through its proxy"])
    return f"{shown}\n\n{textwrap.fill(conditions, LINE_WIDTH)}"


def readme_failovers(default_timeouts, equal_timeouts):
    """Return the README's table of failovers. It compares them at equal election timeouts, because etcd's
    longer default would flatter raftd."""
    rows = [
        ["failover after the leader crashes, ms", *outages(equal_timeouts, "kill")],
        ["failover after its machine vanishes, ms", *outages(equal_timeouts, "pause")],
        [
            f"failed writes in {equal_timeouts['flags']['trials']} crashes",
            *failed_writes(equal_timeouts, "kill"),
        ],
    ]
    (outage,) = outages(default_timeouts, "kill", ["etcd"])
    (failed,) = failed_writes(default_timeouts, "kill", ["etcd"])
    conditions = (
        f"Both systems use the same election timeout here. With its longer default, etcd took {outage} "
        f"ms after a crash, and failed {failed} writes."
    )
    return (
        f"{table(['', 'etcd', 'raftd, through its proxy'], rows)}\n\n{textwrap.fill(conditions, LINE_WIDTH)}"
    )


BLOCKS = {
    (README, "speed"): (readme_speed, "steady"),
    (README, "failover"): (readme_failovers, "default-timeouts", "equal-timeouts"),
    (PAGE, "steady state"): (steady_state, "steady"),
    (PAGE, "resources"): (resources, "production"),
    (PAGE, "machine"): (machine, "production"),
    (PAGE, "production"): (main_set, "production"),
    (PAGE, "sustained"): (production_tables, "sustained"),
    (PAGE, "million"): (production_tables, "million"),
    (PAGE, "rates"): (rates, "plaintext"),
    (PAGE, "busiest"): (busiest, "plaintext"),
    (PAGE, "failovers"): (failovers, "equal-timeouts", "default-timeouts"),
    (PAGE, "plain python"): (plain_python, "plain"),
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


def publish(name, block):
    """Write a block into the benchmarks page, and print it."""
    fill(ROOT / PAGE, name, block)
    print(block)


def fill_pages(root, documents):
    """Fill each block whose comparisons are there, and return a line about each of the others."""
    outdated = []
    for (page, name), (write, *needed) in BLOCKS.items():
        if missing := [comparison for comparison in needed if comparison not in documents]:
            outdated.append(f"{page}: the block '{name}' is outdated, for lack of {' and '.join(missing)}")
        else:
            fill(root / page, name, write(*map(documents.get, needed)))
    return outdated


def draw(folder, document, default_timeouts, equal_timeouts):
    figure, (panels,) = new_figure(2)
    ways = {path: f"raftd, {place}" for path, place in PATHS.items()} | {"etcd": "etcd"}
    draw_puts(*panels, document | {"ways": ways})
    save_figure(figure, folder / "latency.png")
    figure, (panels,) = new_figure(2)
    for axes, fault in zip(panels, ("kill", "pause"), strict=True):
        results = equal_timeouts["failover"][fault] | default_timeouts["failover"][fault]
        labelled = {path: results[path] | {"title": label} for path, label in FAILOVER_LABELS.items()}
        draw_outages(axes, f"The leader is {FAULTS[fault]}", labelled)
    panels[1].sharex(panels[0])
    panels[0].set_xlim(0, 1.15 * max(axes.dataLim.x1 for axes in panels))
    save_figure(figure, folder / "failover.png")


def main(folder, only=None):
    """Publish all comparisons in `folder`, or `only` the one with this name."""
    found = {path.stem: json.loads(path.read_text()) for path in Path(folder).glob(f"{only or '*'}.json")}
    documents = {name: document for name, document in found.items() if not document["interrupted"]}
    outdated = fill_pages(ROOT, documents)
    if all(plotted := [documents.get(name) for name in ("plaintext", "default-timeouts", "equal-timeouts")]):
        draw(ROOT / IMAGES, *plotted)
    if only and not documents:
        sys.exit(f"The comparison '{only}' did not finish, so nothing was published.")
    if outdated and not only:
        sys.exit("\n".join([*outdated, "`make missing-figures` repeats only what has failed."]))


if __name__ == "__main__":
    main(*sys.argv[1:])
