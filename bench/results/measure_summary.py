"""The key figures, tables, conditions and caveats of `measure`, for the terminal and for its page."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.config import (
    FAILOVER_RATE,
    MEASURE_CLIENTS,
    MEASURE_KEYS,
    MEASURE_LONG_S,
    MEASURE_OTHER_CPU_SHARE,
    MEASURE_RISING_SHARE,
)
from bench.model.common import Percentile
from bench.model.measure import MeasureDocument, Step
from bench.results.caveats import errors_of, too_short
from bench.results.measure_runs import (
    OPERATIONS,
    all_loads,
    light_puts,
    min_rate_checks,
    scheduled_loads,
    short_steps,
    unexpected_errors,
)
from bench.tables import UNMEASURED, Row, aligned, counted, number, wrapped
from bench.trials.outages import FAULT_WORDS, verdict

_PERCENTILES: tuple[Percentile, ...] = ("p50", "p90", "p99", "max")
_UNMEASURED = "not measured"
_UNREPORTED_TEXT = "cores, memory and build are not reported"


class Table(NamedTuple):
    caption: str
    header: Row
    rows: Sequence[Row]


class KeyFigure(NamedTuple):
    title: str
    value: str
    detail: str


def key_figures(document: MeasureDocument) -> list[KeyFigure]:
    return [
        KeyFigure("Write latency", *_write_latency_texts(document)),
        KeyFigure("Throughput", *_throughput_texts(document, "put")),
        KeyFigure("Read throughput", *_throughput_texts(document, "get")),
        KeyFigure("Failover time", *_failover_time_texts(document)),
    ]


def _write_latency_texts(document: MeasureDocument) -> tuple[str, str]:
    if (run := light_puts(document)) is None:
        return _UNMEASURED, "no put succeeded"
    p50, p99 = number(run["latency_ms"]["p50"]), number(run["latency_ms"]["p99"])
    return f"{p50} ms", f"median at {run['rate']:g} puts/s; 99 % within {p99} ms"


def _throughput_texts(document: MeasureDocument, operation: str) -> tuple[str, str]:
    if (run := document["throughput"].get(operation)) is None:
        if document["interrupted"]:
            return _UNMEASURED, "the run ended early"
        return _UNMEASURED, "this needs a release later than 0.5.0"
    if errors_of([run]) and not run["operations"]:
        return _UNMEASURED, f"no {operation} succeeded"
    p50, p99 = number(run["latency_ms"]["p50"]), number(run["latency_ms"]["p99"])
    detail = f"{counted(run['clients'], 'client')}; median {p50} ms, 99 % within {p99} ms"
    return f"{_rate_text(run)} {operation}s/s", detail


def about_clients(document: MeasureDocument) -> str:
    """Say which kind of client gets this throughput."""
    if document["flags"]["protocol"] != "session":
        return "These clients make one etcd API call for each operation, as stock clients do."
    return (
        "These clients share connections that batch their calls. Stock etcd clients make one call for each "
        "operation, and get a lower throughput; measure that with --protocol etcd."
    )


def min_rate_verdict(document: MeasureDocument) -> list[str]:
    """Return whether --min-rate has passed, and then its three results. Empty if it was not measured."""
    if (run := document["min_rate"]) is None:
        return []
    checks = min_rate_checks(run, document["flags"]["p99_ms"])
    result = "passed" if all(check.passed for check in checks) else "failed"
    return [
        f"--min-rate {result}, with {run['rate']:,.10g} puts/s on schedule:",
        *(f"  {'ok' if check.passed else 'FAILED'}: {check.text}" for check in checks),
    ]


def _failover_time_texts(document: MeasureDocument) -> tuple[str, str]:
    """Return the value and the detail of the key figure. The fault with the longest outage comes first."""
    medians = [
        (figures["summary_ms"]["unavailable"]["p50"] or 0.0, FAULT_WORDS[fault])
        for fault, figures in document["faults"].items()
    ]
    if not medians and document["interrupted"]:
        return _UNMEASURED, "the run ended early"
    if not medians:
        return _UNMEASURED, "on three or more nodes, add --failover, or try --local"
    (longest_ms, fault_word), *others = sorted(medians, reverse=True)
    details = [
        f"median outage when the leader was {fault_word}",
        *(f"{label}: {number(ms)} ms" for ms, label in others),
    ]
    return f"{number(longest_ms)} ms", "; ".join(details)


def _rate_text(run: Step) -> str:
    """Format a run's rate. A star marks a run in which the load generator was saturated."""
    return number(run["ops_per_s"]) + ("*" if run["generator"]["limited"] else "")


def _run_cells(run: Step) -> Row:
    return _rate_text(run), *(number(run["latency_ms"][name]) for name in _PERCENTILES)


def _throughput_table(document: MeasureDocument) -> Table:
    rows = [
        (f"{operation}, {counted(run['clients'], 'client')}, {number(run['duration_s'])} s", *_run_cells(run))
        for operation, run in document["throughput"].items()
    ]
    caption = "Throughput: each client waits for its reply before it sends again. Latencies are in ms."
    return Table(caption, ("load", "per second", *_PERCENTILES), rows)


def _scheduled_table(document: MeasureDocument) -> Table:
    rows = [
        (f"{run['operation']}, {run['rate']:,.10g} per second", *_run_cells(run))
        for operation in OPERATIONS
        for run in sorted(scheduled_loads(document), key=lambda run: run["rate"] or 0.0)
        if run["operation"] == operation
    ]
    caption = (
        "Loads on schedule: requests go out even if the replies are late, so every pause shows. Latencies "
        "are in ms."
    )
    return Table(caption, ("offered", "answered", *_PERCENTILES), rows)


def _steps_table(document: MeasureDocument) -> Table:
    puts, gets = ({run["clients"]: run for run in short_steps(document, name)} for name in OPERATIONS)

    def cells(run: Step | None) -> tuple[str, str]:
        if run is None:
            return UNMEASURED, UNMEASURED
        return _rate_text(run), number(run["latency_ms"]["p99"])

    rows = [(f"{count:,}", *cells(puts.get(count)), *cells(gets.get(count))) for count in sorted(puts | gets)]
    caption = (
        f"Short steps of {document['flags']['seconds']:g} s: they only choose the number of clients, and are "
        "too brief to measure throughput."
    )
    return Table(caption, ("clients", "puts/s", "p99 ms", "gets/s", "p99 ms"), rows)


def _failover_table(document: MeasureDocument) -> Table:
    rows = [
        (
            FAULT_WORDS[fault],
            str(len(figures["trials"])),
            number(figures["summary_ms"]["unavailable"]["p50"]),
            number(figures["summary_ms"]["unavailable"]["max"]),
            f"{sum(figures['errors'].values()):,}",
        )
        for fault, figures in document["faults"].items()
    ]
    header = ("the leader was", "trials", "median ms without a write", "worst", "failed writes")
    return Table(f"Failovers, during {FAILOVER_RATE:g} writes per second.", header, rows)


def tables(document: MeasureDocument) -> list[Table]:
    """Return the tables that have rows."""
    builders = (_throughput_table, _scheduled_table, _steps_table, _failover_table)
    all_tables = [build(document) for build in builders]
    return [table for table in all_tables if table.rows]


def caveats(document: MeasureDocument) -> list[str]:
    """Return what went wrong and what limits the figures, the gravest first."""
    runs = all_loads(document)
    lines = verdict(document["problems"]) if document["problems"] else []
    if document["interrupted"]:
        lines.append(f"The results are partial: {document['failure'] or 'the run was interrupted'}.")
    for run in document["throughput"].values():
        lines += _throughput_caveats(document, run)
    busy_machines = [
        machine for machine in document["machines"] if machine["other_cpu_share"] > MEASURE_OTHER_CPU_SHARE
    ]
    if busy_machines:
        shares = "; ".join(
            (f"{machine['other_cpu_share']:.0%} on the machine of {_join_with_and(machine['programs'])}")
            for machine in busy_machines
        )
        lines.append(
            "The figures are noisy, because something else used CPU time on "
            f"{counted(len(busy_machines), 'machine')} ({shares}). That may be another program, or the "
            "hypervisor if a burstable instance has run out of CPU credits. Measure again when it is idle."
        )
    if any(run["generator"]["limited"] for run in runs):
        lines.append(
            "* In runs with a star, the load generator was saturated, which lowers rates and raises "
            "latencies. Measure from a machine with more cores."
        )
    if any(run["generator"]["space_limit_reached"] for run in runs):
        lines.append(
            "Some runs ended early, so that the cluster would not run short of space. Compact its history, "
            "or lower --value-size."
        )
    unexpected = unexpected_errors(document)
    for errors, when in (
        (unexpected, ""),
        (errors_of(runs) - unexpected, " (in short steps with too many clients)"),
        (errors_of(document["faults"].values()), " (during failovers)"),
    ):
        lines += [f"{count:,} × {text}{when}" for text, count in errors.most_common()]
    return lines


def _throughput_caveats(document: MeasureDocument, run: Step) -> Iterator[str]:
    operation = run["operation"]
    p99_ms = run["latency_ms"]["p99"]
    bound_ms = document["flags"]["p99_ms"]
    figure_name = f"the throughput of {operation}s"
    if p99_ms and bound_ms and p99_ms > bound_ms:
        yield (
            f"At {figure_name}, the p99 of {number(p99_ms)} ms is above the bound of {bound_ms:g} ms (--p99)."
        )
    elif run["clients"] == MEASURE_CLIENTS[-1] and _is_rising(short_steps(document, operation)):
        yield f"More than {run['clients']:,} clients may raise {figure_name}, which was still rising."
    if operation == "put" and round(run["duration_s"]) < MEASURE_LONG_S:
        remedy = "" if run["generator"]["space_limit_reached"] else " Run again without --seconds."
        seconds = number(run["duration_s"])
        yield f"The run for {figure_name} took only {seconds} s, and may have missed the flushes.{remedy}"
    if too_short(run):
        yield f"Each client made only a few calls, so {figure_name} is imprecise."


def _is_rising(steps: Sequence[Step]) -> bool:
    rates = [step["ops_per_s"] for step in steps]
    return len(rates) > 1 and rates[-1] > (1 + MEASURE_RISING_SHARE) * max(rates[:-1])


def _join_with_and(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def server_conditions(document: MeasureDocument) -> Iterator[tuple[str, str]]:
    """Yield a row for each group of equal servers, and for each machine that several programs share."""
    groups: dict[str, list[str]] = {}
    for server in document["cluster"].get("servers", ()):
        build = "compiled" if server["compiled"] else "plain Python"
        text = f"{counted(server['cores'], 'core')}, {server['memory_bytes'] / (1 << 30):.1f} GiB, {build}"
        groups.setdefault(_UNREPORTED_TEXT if server["compiled"] is None else text, []).append(server["name"])
    for text, names in groups.items():
        yield "servers", f"{_join_with_and(names)}: {text}"
    if not groups:
        yield "servers", _UNREPORTED_TEXT
    for machine in document.get("machines", ()):  # `report` also passes the documents of single loads
        if len(machine["programs"]) > 1:
            yield "on one machine", _join_with_and(machine["programs"])


def subject(document: MeasureDocument) -> str:
    """Return what was measured."""
    flags = document["flags"]
    return "a temporary local cluster" if flags["local"] else ", ".join(flags["endpoints"])


def conditions(document: MeasureDocument) -> list[tuple[str, str]]:
    flags, cluster, host = document["flags"], document["cluster"], document["host"]
    access = ["TLS" if flags["tls"] else "plaintext"]
    if flags["user"]:
        access.append(f"user {flags['user']}")
    clients = (
        "tasks that share the Python library's connections, which batch their calls"
        if flags["protocol"] == "session"
        else "tasks that make one etcd API call per operation"
    )
    rows = [("endpoints", f"{subject(document)} ({', '.join(access)})")]
    if cluster["members"]:
        proxy = "NGINX and a proxy" if cluster.get("nginx") else "a proxy"
        route = f"through {proxy}" if cluster["proxies"] else "without a proxy"
        rows.append(
            ("cluster", f"{', '.join(cluster['members'])}, {route}; {', '.join(cluster['releases'])}")
        )
    rows += server_conditions(document)
    if cluster["used_bytes"] is not None:
        rows.append(("data before the run", f"{number(cluster['used_bytes'] / (1 << 20))} MiB"))
        rows.append(("slowest disk", f"99 % of the syncs take at most {number(cluster['sync_p99_ms'])} ms"))
        rows.append(("farthest members", f"{number(cluster['round_trip_ms'])} ms for a round trip"))
    rows.append(("load", f"values of {flags['value_size']:,} bytes, linearizable gets"))
    rows.append(("keys", f"{MEASURE_KEYS:,}, chosen at random"))
    rows.append(("clients", clients))
    machine = f"{host['name']}, with {host['cores']} cores ({host['cpu']})"
    machine += f" and a load average of {host['load_average'][0]:.1f} before the run"
    return [*rows, ("load generator", machine), ("finished", document["finished_at"])]


def summary(document: MeasureDocument) -> str:
    parts = [
        wrapped(
            f"{figure.title + ':':18}{figure.value} ({figure.detail})" for figure in key_figures(document)
        ),
        wrapped([about_clients(document)]),
        wrapped(min_rate_verdict(document)),
        wrapped(caveats(document)),
        *(f"{wrapped([caption])}\n\n{aligned(header, rows)}" for caption, header, rows in tables(document)),
    ]
    if document["faults"] and not document["problems"]:
        parts += verdict([])
    return "\n\n".join(filter(None, parts))
