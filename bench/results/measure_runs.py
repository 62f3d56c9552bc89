"""Selects runs from the result of `raftd-bench measure`, and judges their errors and --min-rate."""

from collections import Counter
from typing import Final, NamedTuple

from bench.model.measure import MeasureDocument, MinRate, Step
from bench.results.caveats import errors_of
from bench.tables import counted, number
from raftd.shared.errors import CODE_NAMES, RESOURCE_EXHAUSTED

OPERATIONS: Final = ("put", "get")
_TOO_MANY_REQUESTS: Final = CODE_NAMES[RESOURCE_EXHAUSTED]


def light_loads(document: MeasureDocument) -> list[Step]:
    """Return the runs at a low, fixed rate, which measure the latency."""
    return [run for run in document["runs"] if run["rate"]]


def light_puts(document: MeasureDocument) -> Step | None:
    puts = (run for run in light_loads(document) if run["operation"] == "put")
    return next((run for run in puts if run["operations"]), None)


def scheduled_loads(document: MeasureDocument) -> list[Step]:
    """Return all runs that had a fixed rate."""
    return [*light_loads(document), *document["half_load"].values(), *filter(None, [document["min_rate"]])]


def short_steps(document: MeasureDocument, operation: str) -> list[Step]:
    """Return the short runs that searched for the number of clients."""
    return [run for run in document["runs"] if not run["rate"] and run["operation"] == operation]


def all_loads(document: MeasureDocument) -> list[Step]:
    steps = (step for operation in OPERATIONS for step in short_steps(document, operation))
    return [*scheduled_loads(document), *steps, *document["throughput"].values()]


def is_refusal(error: str) -> bool:
    """True for the error with which an overloaded server turns a request away."""
    return error.startswith(_TOO_MANY_REQUESTS)


def unexpected_errors(document: MeasureDocument) -> Counter[str]:
    """Count the loads' errors, except the refusals that the search provoked by trying more clients than it
    then chose."""
    errors = errors_of(all_loads(document))
    for operation in OPERATIONS:
        long_run = document["throughput"].get(operation)
        chosen = long_run["clients"] if long_run else 1
        provoked = errors_of(step for step in short_steps(document, operation) if step["clients"] > chosen)
        errors -= Counter({text: count for text, count in provoked.items() if is_refusal(text)})
    return errors


class Check(NamedTuple):
    passed: bool
    text: str


def min_rate_checks(run: MinRate, bound_ms: float | None) -> list[Check]:
    """Return the three conditions of --min-rate."""
    assert bound_ms is not None
    p99_ms = run["latency_ms"]["p99"]
    failed = errors_of([run]).total()
    is_within = p99_ms is not None and p99_ms <= bound_ms
    pace = "kept up" if run["kept_up"] else "fell behind"
    who = "load generator" if run["generator"]["limited"] and not run["kept_up"] else "cluster"
    return [
        Check(run["kept_up"], f"the {who} {pace}, at {number(run['ops_per_s'])} puts/s"),
        Check(
            is_within,
            f"the p99 of {number(p99_ms)} ms is {'within' if is_within else 'above'} {bound_ms:g} ms",
        ),
        Check(not failed, f"{counted(failed, 'put') if failed else 'no put'} failed"),
    ]
