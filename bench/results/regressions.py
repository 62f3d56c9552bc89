"""Decides whether two runs are comparable, and which headline figures of the second are worse."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from bench.model.common import Kind
from bench.model.compare import CompareDocument
from bench.model.failover import FailoverDocument
from bench.model.load import KubernetesDocument, LoadDocument
from bench.model.measure import MeasureDocument
from bench.results.caveats import errors_of, failure_of
from bench.results.compare_tables import PEER, cell, p50_of, p99_of, rate_of, task_names
from bench.results.measure_runs import OPERATIONS, light_puts, short_steps, unexpected_errors
from bench.tables import number
from bench.trials.faults import display_name

_Document = Mapping[str, Any]
_LOAD_FLAGS: Final = (
    *("operation", "protocol", "clients", "connections", "processes", "rate", "value_size", "key_space"),
    *("distribution", "consistency", "read_ratio", "p99_ms", "fault", "nodes", "proxies", "round_trip_ms"),
    *("production", "sync_delay_ms", "random_keys", "write_iops", "pods", "changes", "watchers", "page"),
)
"""The flags that define what was measured. Durations, addresses and names do not."""


class Figure(NamedTuple):
    """A rate, for which more is better, or else a time in milliseconds. None if it was not measured."""

    name: str
    value: float | None
    is_rate: bool = False


class Change(NamedTuple):
    name: str
    before: float
    after: float
    is_rate: bool

    @property
    def factor(self) -> float:
        """How many times worse the figure has become: 2 for twice the time, and for half the rate."""
        worse, better = (self.before, self.after) if self.is_rate else (self.after, self.before)
        if not better:
            return math.inf if worse else 1.0
        return worse / better

    def is_worse_by_over(self, share: float) -> bool:
        return self.factor > 1 + share and not math.isclose(self.factor, 1 + share)

    def __str__(self) -> str:
        unit = "per second" if self.is_rate else "ms"
        factor = f" (a factor of {number(self.factor)})" if math.isfinite(self.factor) else ""
        return f"{self.name} went from {number(self.before)} to {number(self.after)} {unit}{factor}"


def reasons_not_to_compare(before: _Document, after: _Document, names: tuple[str, str]) -> list[str]:
    """Return the reasons why two runs of the same kind cannot show a regression."""
    runs = zip(names, (before, after), strict=True)
    reasons = [f"{name} ended early" for name, document in runs if document.get("interrupted")]
    old, new = _conditions(before), _conditions(after)
    for name in old | new:
        first, second = old.get(name), new.get(name)
        lacks_bound = name == "p99_ms" and None in (first, second)  # converted results have no bound
        if first != second and not lacks_bound:
            reasons.append(f"{name} differs ({first or 'none'} and {second or 'none'})")
    if not reasons and not changes(before, after):
        reasons.append("they have no figure in common that could get worse")
    return reasons


def _conditions(document: _Document) -> dict[str, object]:
    if document["kind"] == "disk":
        return {}
    flags = document["flags"]
    conditions = {name: flags[name] for name in _LOAD_FLAGS if flags.get(name)}
    conditions |= {
        "TLS": "on" if flags.get("tls") else "off",
        "authentication": "on" if flags.get("user") else "off",
    }
    if flags.get("sync_delay_ms"):
        conditions["the delay of LMDB's second sync"] = "off" if flags.get("lmdb_sync_undelayed") else "on"
    if cluster := document.get("cluster"):
        conditions |= {
            "the number of members": len(cluster["members"]),
            "the number of proxies": cluster["proxies"],
        }
    return conditions | {"the generator's number of cores": document["host"]["cores"]}


def changes(before: _Document, after: _Document) -> list[Change]:
    """Return the headline figures that both runs have measured, except a rate that was 0 and cannot fall."""
    earlier, later = _headlines(before, after)
    return [
        Change(name, value, other, is_rate)
        for name, value, is_rate in earlier.values()
        if value is not None and (value or not is_rate)
        if name in later and (other := later[name].value) is not None
    ]


def not_compared(before: _Document, after: _Document) -> list[str]:
    """Return the names of the headline figures that `changes` leaves out."""
    earlier, later = _headlines(before, after)
    compared = {change.name for change in changes(before, after)}
    return [name for name in earlier | later if name not in compared]


def _headlines(*documents: _Document) -> list[dict[str, Figure]]:
    figures_of = _FIGURES[documents[0]["kind"]]
    if documents[0]["kind"] == "measure" and not all(document["throughput"] for document in documents):
        figures_of = _measure_figures_with_steps
    return [{figure.name: figure for figure in figures_of(document)} for document in documents]


def failures(document: Any) -> Iterator[str]:
    """Yield what went wrong in a run, whatever its speed. A run in which calls fail quickly must not count as
    a fast run."""
    has_problems = bool(document.get("problems"))
    match document["kind"]:
        case "measure":
            errors = unexpected_errors(document)
        case "load":
            errors = errors_of([document])
        case "compare":
            errors = errors_of(run for run in document["runs"] if run["way"] != PEER)
            ours = (
                figures
                for paths in document["failover"].values()
                for path, figures in paths.items()
                if path != PEER
            )
            has_problems = any(figures["problems"] for figures in ours)
        case "kubernetes":
            errors = errors_of(document["operations"].values())
        case _:  # in a failover run, the injected fault causes errors
            errors = errors_of([])
    if failure := failure_of(errors):
        yield failure
    if has_problems:
        yield "writes were lost or applied twice"


def _measure_figures(document: MeasureDocument) -> Iterator[Figure]:
    if light := light_puts(document):
        yield Figure("write latency", light["latency_ms"]["p50"])
    for operation, run in document["throughput"].items():
        yield Figure(f"throughput of {operation}s", run["ops_per_s"], is_rate=True)
    yield from _failover_figures(document)


def _measure_figures_with_steps(document: MeasureDocument) -> Iterator[Figure]:
    """Yield the usual figures, plus the best short step of each operation. The results of 0.5.0 and earlier
    have no long run, so their throughput can only be compared by the short steps."""
    yield from _measure_figures(document)
    for operation in OPERATIONS:
        best = max((step["ops_per_s"] for step in short_steps(document, operation)), default=None)
        if best is not None:
            yield Figure(f"best short step of {operation}s", best, is_rate=True)


def _failover_figures(document: FailoverDocument | MeasureDocument) -> Iterator[Figure]:
    for fault, figures in document["faults"].items():
        yield Figure(f"failover time ({display_name(fault)})", figures["summary_ms"]["unavailable"]["p50"])


def _load_figures(document: LoadDocument) -> Iterator[Figure]:
    yield Figure("throughput", document["ops_per_s"], is_rate=True)
    yield Figure("median latency", document["latency_ms"]["p50"])
    yield Figure("p99 latency", document["latency_ms"]["p99"])


def _compare_figures(document: CompareDocument) -> Iterator[Figure]:
    ours = {path: title for path, title in document["ways"].items() if path not in (PEER, "third")}
    for path, title in ours.items():
        for task in task_names(document["runs"]):
            if result := cell(document["runs"], task, path):
                yield Figure(f"throughput ({task}: {title})", result.median(rate_of), is_rate=True)
                yield Figure(f"median latency ({task}: {title})", result.median(p50_of))
                yield Figure(f"p99 latency ({task}: {title})", result.median(p99_of))
        for fault, paths in document["failover"].items():
            if path in paths:
                outage_ms = paths[path]["summary_ms"]["unavailable"]["p50"]
                yield Figure(f"failover time ({display_name(fault)}: {title})", outage_ms)


def _kubernetes_figures(document: KubernetesDocument) -> Iterator[Figure]:
    for name, outcomes in document["operations"].items():
        yield Figure(f"median latency of {name}", outcomes["latency_ms"]["p50"])
        yield Figure(f"p99 latency of {name}", outcomes["latency_ms"]["p99"])


def _disk_figures(document: _Document) -> Iterator[Figure]:
    yield Figure("median fdatasync", document["disk"]["fdatasync_p50_ms"])
    yield Figure("p99 fdatasync", document["disk"]["fdatasync_p99_ms"])


_FIGURES: Final[dict[Kind, Callable[[Any], Iterator[Figure]]]] = {
    "measure": _measure_figures,
    "load": _load_figures,
    "failover": _failover_figures,
    "compare": _compare_figures,
    "kubernetes": _kubernetes_figures,
    "disk": _disk_figures,
}
