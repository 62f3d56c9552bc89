"""The tables, conditions and caveats of `bench measure`, for the terminal and for its page."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from bench.config import FAILOVER_RATE
from bench.results.tables import Row, aligned, number
from bench.trials.outages import FAULT_WORDS, verdict

Run = Mapping[str, Any]
Table = tuple[Row, Sequence[Row]]


def light_runs(document: Mapping[str, Any]) -> list[Run]:
    return [run for run in document["runs"] if run["rate"]]


def closed_runs(document: Mapping[str, Any], operation: str) -> list[Run]:
    return [run for run in document["runs"] if not run["rate"] and run["operation"] == operation]


def rate_text(run: Run) -> str:
    """A star marks a rate that is the load generator's limit."""
    return number(run["ops_per_s"]) + ("*" if run["generator"]["limited"] else "")


def latency_table(document: Mapping[str, Any]) -> Table:
    rows = [
        (
            f"{run['operation']}, {run['rate']:g} per second",
            *(number(run["latency_ms"][name]) for name in ("p50", "p90", "p99", "max")),
        )
        for run in light_runs(document)
    ]
    return ("latency in ms", "p50", "p90", "p99", "max"), rows


def throughput_table(document: Mapping[str, Any]) -> Table:
    puts, gets = ({run["clients"]: run for run in closed_runs(document, it)} for it in ("put", "get"))

    def cells(run: Run | None) -> tuple[str, str]:
        return ("–", "–") if run is None else (rate_text(run), number(run["latency_ms"]["p99"]))

    rows = [(f"{clients:,}", *cells(run), *cells(gets.get(clients))) for clients, run in puts.items()]
    return ("clients", "puts/s", "p99 ms", "gets/s", "p99 ms"), rows


def failover_table(document: Mapping[str, Any]) -> Table:
    rows = [
        (
            FAULT_WORDS[fault],
            str(len(its["trials"])),
            *(number(its["summary_ms"]["unavailable"][name]) for name in ("p50", "max")),
            f"{sum(its['errors'].values()):,}",
        )
        for fault, its in document["faults"].items()
    ]
    return ("the leader was", "trials", "median ms without a write", "worst", "failed writes"), rows


def caveats(document: Mapping[str, Any]) -> list[str]:
    """Return what limits the figures, and the errors."""
    runs, lines = document["runs"], []
    if any(run["generator"]["limited"] for run in runs if not run["rate"]):
        lines.append(
            "* The load generator was the limit, so the cluster can do at least this much. "
            "Measure from a machine with more cores."
        )
    if any(run["generator"]["space_limit_reached"] for run in runs):
        lines.append("Some steps ended early, so that the cluster's space does not run short.")
    errors: Counter[str] = Counter()
    for part in (*runs, *document["faults"].values()):
        errors.update(part["errors"])
    lines += [f"{count:,} × {text}" for text, count in errors.most_common()]
    if document["faults"]:
        lines += verdict(document["problems"])
    if document["interrupted"]:
        lines.append(f"The results are partial: {document['failure'] or 'the run was interrupted'}.")
    return lines


def conditions(document: Mapping[str, Any]) -> list[tuple[str, str]]:
    flags, cluster, host = document["flags"], document["cluster"], document["host"]
    access = ["TLS" if flags["tls"] else "plaintext", *([f"user {flags['user']}"] if flags["user"] else [])]
    clients = (
        "tasks that share the Python library's connections, which batch their calls"
        if flags["protocol"] == "session"
        else "tasks that make one call of etcd's API for each operation"
    )
    rows = [("endpoints", f"{', '.join(flags['endpoints'])} ({', '.join(access)})")]
    if cluster["members"]:
        route = "through a proxy" if cluster["proxies"] else "without a proxy"
        rows.append(
            ("cluster", f"{', '.join(cluster['members'])}, {route}; {', '.join(cluster['releases'])}")
        )
    if cluster["used_bytes"] is not None:
        rows.append(("data before the run", f"{number(cluster['used_bytes'] / (1 << 20))} MiB"))
        rows.append(("slowest disk", f"99 % of the syncs take at most {number(cluster['sync_p99_ms'])} ms"))
        rows.append(("farthest members", f"{number(cluster['round_trip_ms'])} ms for a round trip"))
    rows.append(
        ("load", f"values of {flags['value_size']:,} bytes, linearizable gets, {flags['seconds']:g} s a step")
    )
    rows.append(("clients", clients))
    if document["faults"]:
        rows.append(("during failovers", f"{FAILOVER_RATE:g} writes per second"))
    machine = f"{host['name']}, with {host['cores']} cores ({host['cpu']})"
    machine += f" and a load average of {host['load_average'][0]:.1f} before the run"
    return [*rows, ("load generator", machine), ("finished", document["finished_at"])]


def summary(document: Mapping[str, Any]) -> str:
    tables = (latency_table(document), throughput_table(document), failover_table(document))
    parts = [aligned(header, rows) for header, rows in tables if rows]
    return "\n\n".join(filter(None, (*parts, "\n".join(caveats(document)))))
