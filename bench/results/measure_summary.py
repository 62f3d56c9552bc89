"""The key figures, tables, conditions and caveats of `measure`, for the terminal and for its page."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.config import (
    FAILOVER_RATE,
    MEASURE_KEYS,
    MEASURE_OTHER_CPU_SHARE,
    MEASURE_RISING_SHARE,
    SEARCH_CONFIRMATION_S,
)
from bench.model.common import Percentile
from bench.model.measure import MeasureDocument, Search, Step
from bench.results.caveats import errors_of, too_short
from bench.results.sustainable import (
    all_loads,
    confirmation,
    finished_searches,
    is_limited_by_generator,
    outcome,
    search_caveats,
    unexpected_errors,
)
from bench.tables import Row, aligned, counted, number, wrapped
from bench.trials.outages import FAULT_WORDS, verdict

Table = tuple[Row, Sequence[Row]]
_PERCENTILES: tuple[Percentile, ...] = ("p50", "p90", "p99", "max")
_UNMEASURED = "not measured"
_UNREPORTED = "cores, memory and build are not reported"


class KeyFigure(NamedTuple):
    title: str
    value: str
    detail: str


def key_figures(document: MeasureDocument) -> list[KeyFigure]:
    return [
        KeyFigure("Write latency", *_write_latency(document)),
        KeyFigure("Sustainable rate", *_sustainable_rate(document)),
        KeyFigure("Failover time", *_failover_time(document)),
    ]


def light_puts(document: MeasureDocument) -> Step | None:
    return next(
        (run for run in light_runs(document) if run["operation"] == "put" and run["operations"]), None
    )


def _write_latency(document: MeasureDocument) -> tuple[str, str]:
    if (run := light_puts(document)) is None:
        return _UNMEASURED, "no put succeeded"
    p50, p99 = number(run["latency_ms"]["p50"]), number(run["latency_ms"]["p99"])
    return f"{p50} ms", f"median at {run['rate']:g} puts/s; 99% within {p99} ms"


def _sustainable_rate(document: MeasureDocument) -> tuple[str, str]:
    if "sustainable" not in document:
        return _UNMEASURED, "this requires a release later than 0.4.0"
    searches = finished_searches(document)
    if "put" not in searches:
        return _UNMEASURED, "the run ended early"
    puts, *gets = (_sustained_text(operation, search) for operation, search in searches.items())
    return puts, "; ".join([f"99% within {document['flags']['p99_ms']:g} ms, and no errors", *gets])


def _sustained_text(operation: str, search: Search) -> str:
    if search["rate"] is None:
        return f"none for {operation}s"
    return f"{number(search['rate'])}{'*' * is_limited_by_generator(search)} {operation}s/s"


def peak_run(document: MeasureDocument, operation: str) -> Step | None:
    return max(closed_runs(document, operation), key=lambda run: run["ops_per_s"], default=None)


def peaks(document: MeasureDocument) -> list[str]:
    """Return a sentence on the highest rate of each operation, whatever its latency."""
    return [
        f"{run['operation'].capitalize()}s peaked at {rate_text(run)} per second, with "
        f"{counted(run['clients'], 'client')} and a p99 of {number(run['latency_ms']['p99'])} ms."
        for run in (peak_run(document, "put"), peak_run(document, "get"))
        if run and run["operations"]
    ]


def _failover_time(document: MeasureDocument) -> tuple[str, str]:
    """The fault with the longest outage comes first."""
    medians = [
        (its["summary_ms"]["unavailable"]["p50"] or 0.0, FAULT_WORDS[fault])
        for fault, its in document["faults"].items()
    ]
    if not medians and document["interrupted"]:
        return _UNMEASURED, "the run ended early"
    if not medians:
        return _UNMEASURED, "on three or more nodes, add --failover, or try --local"
    (longest_ms, how), *others = sorted(medians, reverse=True)
    details = [
        f"median outage when the leader was {how}",
        *(f"{label}: {number(ms)} ms" for ms, label in others),
    ]
    return f"{number(longest_ms)} ms", "; ".join(details)


def light_runs(document: MeasureDocument) -> list[Step]:
    return [run for run in document["runs"] if run["rate"]]


def closed_runs(document: MeasureDocument, operation: str) -> list[Step]:
    return [run for run in document["runs"] if not run["rate"] and run["operation"] == operation]


def rate_text(run: Step) -> str:
    """A star marks a rate that is the load generator's limit."""
    return number(run["ops_per_s"]) + ("*" if run["generator"]["limited"] else "")


def latency_table(document: MeasureDocument) -> Table:
    rows = [
        (
            f"{run['operation']}, {run['rate']:g} per second",
            *(number(run["latency_ms"][name]) for name in _PERCENTILES),
        )
        for run in light_runs(document)
    ]
    return ("latency in ms", *_PERCENTILES), rows


def throughput_table(document: MeasureDocument) -> Table:
    puts, gets = (
        {run["clients"]: run for run in closed_runs(document, operation)} for operation in ("put", "get")
    )

    def cells(run: Step | None) -> tuple[str, str]:
        return ("–", "–") if run is None else (rate_text(run), number(run["latency_ms"]["p99"]))

    rows = [(f"{clients:,}", *cells(run), *cells(gets.get(clients))) for clients, run in puts.items()]
    return ("clients", "puts/s", "p99 ms", "gets/s", "p99 ms"), rows


def confirmation_table(document: MeasureDocument) -> Table:
    rows = [
        (
            _sustained_text(operation, search),
            *(number(run["latency_ms"][name]) for name in _PERCENTILES),
            number(run["duration_s"]),
        )
        for operation, search in finished_searches(document).items()
        if (run := confirmation(search))
    ]
    return ("sustained, in ms", *_PERCENTILES, "for seconds"), rows


def search_table(document: MeasureDocument) -> Table:
    """Return every run of the searches, in order."""
    rows = [
        (
            f"{number(run['rate'])} {operation}s/s",
            number(run["duration_s"]),
            number(run["latency_ms"]["p50"]),
            number(run["latency_ms"]["p99"]),
            outcome(run, document["flags"]["p99_ms"]),
        )
        for operation, search in document.get("sustainable", {}).items()
        for run in search["attempts"]
    ]
    return ("offered", "seconds", "p50 ms", "p99 ms", "outcome"), rows


def failover_table(document: MeasureDocument) -> Table:
    rows = [
        (
            FAULT_WORDS[fault],
            str(len(its["trials"])),
            number(its["summary_ms"]["unavailable"]["p50"]),
            number(its["summary_ms"]["unavailable"]["max"]),
            f"{sum(its['errors'].values()):,}",
        )
        for fault, its in document["faults"].items()
    ]
    return ("the leader was", "trials", "median ms without a write", "worst", "failed writes"), rows


def tables(document: MeasureDocument) -> list[Table]:
    """Return the tables that have rows."""
    found = (
        latency_table(document),
        confirmation_table(document),
        throughput_table(document),
        failover_table(document),
    )
    return [(header, rows) for header, rows in found if rows]


def caveats(document: MeasureDocument) -> list[str]:
    """Return what went wrong and what limits the figures, the gravest first."""
    runs = document["runs"]
    lines = verdict(document["problems"]) if document["problems"] else []
    if document["interrupted"]:
        lines.append(f"The results are partial: {document['failure'] or 'the run was interrupted'}.")
    lines += search_caveats(document)
    confirmations = filter(None, map(confirmation, finished_searches(document).values()))
    if any(round(run["duration_s"]) < SEARCH_CONFIRMATION_S for run in confirmations):
        lines.append(
            "The confirmation runs were so short that they may have missed a flush. Run again without "
            "--seconds."
        )
    if busy := [it for it in document.get("machines", ()) if it["other_cpu_share"] > MEASURE_OTHER_CPU_SHARE]:
        shares = "; ".join(
            (f"{it['other_cpu_share']:.0%} on the machine of {_listed(it['programs'])}") for it in busy
        )
        lines.append(
            "The figures are noisy, because something else used CPU time on "
            f"{counted(len(busy), 'machine')} ({shares}). That may be another program, or the hypervisor if "
            "a burstable instance has run out of CPU credits. Measure again when it is idle."
        )
    if rising := [
        f"{operation}s" for operation in ("put", "get") if _is_rising(closed_runs(document, operation))
    ]:
        lines.append(
            f"The rate of {_listed(rising)} was still rising at the last step, so the peak may be higher."
        )
    highest = filter(None, (peak_run(document, "put"), peak_run(document, "get")))
    if any(map(too_short, highest)):
        lines.append("The peak is imprecise, because each client made only a few calls. Raise --seconds.")
    is_peak_limited = any(run["generator"]["limited"] for run in runs if not run["rate"])
    if is_peak_limited or any(map(is_limited_by_generator, finished_searches(document).values())):
        lines.append(
            "* At this rate the load generator was the limit, so the cluster can do at least this much. "
            "Measure from a machine with more cores."
        )
    if any(run["generator"]["space_limit_reached"] for run in runs):
        lines.append("Some steps ended early, so that the cluster would not run short of space.")
    unexpected = unexpected_errors(document)
    for errors, when in (
        (unexpected, ""),
        (errors_of(all_loads(document)) - unexpected, " (above the sustainable rate)"),
        (errors_of(document["faults"].values()), " (during failovers)"),
    ):
        lines += [f"{count:,} × {text}{when}" for text, count in errors.most_common()]
    return lines


def _is_rising(steps: Sequence[Step]) -> bool:
    rates = [step["ops_per_s"] for step in steps]
    return len(rates) > 1 and rates[-1] > (1 + MEASURE_RISING_SHARE) * max(rates[:-1])


def _listed(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def server_conditions(document: MeasureDocument) -> Iterator[tuple[str, str]]:
    """Yield a row for each group of equal servers, and for each machine that several programs share."""
    groups: dict[str, list[str]] = {}
    for server in document["cluster"].get("servers", ()):
        build = "compiled" if server["compiled"] else "plain Python"
        text = f"{counted(server['cores'], 'core')}, {server['memory_bytes'] / (1 << 30):.1f} GiB, {build}"
        groups.setdefault(_UNREPORTED if server["compiled"] is None else text, []).append(server["name"])
    for text, names in groups.items():
        yield "servers", f"{_listed(names)}: {text}"
    if not groups:
        yield "servers", _UNREPORTED
    for machine in document.get("machines", ()):  # `report` also passes the documents of single loads
        if len(machine["programs"]) > 1:
            yield "on one machine", _listed(machine["programs"])


def subject(document: MeasureDocument) -> str:
    """Return what was measured."""
    flags = document["flags"]
    return "a temporary local cluster" if flags.get("local") else ", ".join(flags["endpoints"])


def conditions(document: MeasureDocument) -> list[tuple[str, str]]:
    flags, cluster, host = document["flags"], document["cluster"], document["host"]
    access = ["TLS" if flags["tls"] else "plaintext", *([f"user {flags['user']}"] if flags["user"] else [])]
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
    rows.append(
        (
            "load",
            f"values of {flags['value_size']:,} bytes, linearizable gets, {flags['seconds']:g} s per step",
        )
    )
    rows.append(("keys", f"{MEASURE_KEYS:,}, chosen at random"))
    rows.append(("clients", clients))
    if document["faults"]:
        rows.append(("during failovers", f"{FAILOVER_RATE:g} writes per second"))
    machine = f"{host['name']}, with {host['cores']} cores ({host['cpu']})"
    machine += f" and a load average of {host['load_average'][0]:.1f} before the run"
    return [*rows, ("load generator", machine), ("finished", document["finished_at"])]


def summary(document: MeasureDocument) -> str:
    parts = [
        wrapped(
            f"{figure.title + ':':18}{figure.value} ({figure.detail})" for figure in key_figures(document)
        ),
        wrapped(peaks(document)),
        wrapped(caveats(document)),
        *(aligned(header, rows) for header, rows in tables(document)),
    ]
    if document["faults"] and not document["problems"]:
        parts += verdict([])
    return "\n\n".join(filter(None, parts))
