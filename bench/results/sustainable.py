"""Interprets the search for the sustainable rate: its result, what limited it, and how certain it is."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from bench.config import SEARCH_NOISE_FACTOR, SEARCH_RATE_MIN
from bench.model.measure import Attempt, MeasureDocument, Search, Step
from bench.results.caveats import errors_of
from bench.tables import number
from raftd.shared.errors import CODE_NAMES, RESOURCE_EXHAUSTED

_TOO_MANY_REQUESTS: Final = CODE_NAMES[RESOURCE_EXHAUSTED]


def finished_searches(document: MeasureDocument) -> dict[str, Search]:
    """Return the searches that have ended, by operation."""
    return {name: search for name, search in document.get("sustainable", {}).items() if search["is_finished"]}


def sustainable_rate(document: MeasureDocument, operation: str) -> float | None:
    """Return 0 if no rate held, and None if the search did not end."""
    search = finished_searches(document).get(operation)
    return None if search is None else search["rate"] or 0.0


def confirmation(search: Search) -> Attempt | None:
    """Return the long run that has confirmed the rate."""
    return search["attempts"][-1] if search["rate"] else None


def is_limited_by_generator(search: Search) -> bool:
    """True if the generator was saturated at the sustainable rate, or in all runs at the next higher one."""
    if (confirmed := confirmation(search)) is None:
        return False
    above = _next_failures(search)
    return confirmed["generator"]["limited"] or (
        bool(above) and all(it["generator"]["limited"] for it in above)
    )


def _next_failures(search: Search) -> list[Attempt]:
    """Return the failed runs at the lowest rate above the sustainable one."""
    failed = [it for it in search["attempts"] if not it["passed"] and _rate(it) > (search["rate"] or 0.0)]
    lowest = min(map(_rate, failed), default=None)
    return [attempt for attempt in failed if _rate(attempt) == lowest]


def _rate(attempt: Attempt) -> float:
    return attempt["rate"] or 0.0


def is_within(run: Step, bound_ms: float) -> bool:
    return (p99_ms := run["latency_ms"]["p99"]) is not None and p99_ms <= bound_ms


def outcome(attempt: Attempt, bound_ms: float) -> str:
    """Return a few words on how a run went."""
    if attempt["passed"]:
        return (
            "confirmed" if attempt["is_confirmation"] else "held" if is_within(attempt, bound_ms) else "close"
        )
    if errors_of([attempt]):
        return "errors"
    return "fell behind" if is_within(attempt, bound_ms) else "too slow"


def search_caveats(document: MeasureDocument) -> Iterator[str]:
    for operation, search in finished_searches(document).items():
        bound_ms = document["flags"]["p99_ms"]
        if search["is_short_of_space"]:
            yield (
                f"Free space limited the search, so the cluster may sustain more {operation}s. "
                "Compact its history, or lower --value-size."
            )
        if search["rate"] is None:
            yield from _why_none_held(operation, search, bound_ms)
            continue
        low, high = _plausible_range(search, bound_ms)
        if high > SEARCH_NOISE_FACTOR * low:
            yield (
                f"The sustainable rate of {operation}s is noisy: the runs put it anywhere between "
                f"{number(low)} and {number(high)} per second. Another measurement may give a different "
                "result."
            )


def _why_none_held(operation: str, search: Search, bound_ms: float) -> Iterator[str]:
    if not search["attempts"]:
        return  # there was no space for any
    last = search["attempts"][-1]
    if errors_of([last]):
        what = "operations failed"
    elif is_within(last, bound_ms):
        what = "the replies fell behind the schedule"
    else:
        what = f"the p99 of {number(last['latency_ms']['p99'])} ms missed the bound of {bound_ms:g} ms"
    rate = f"{number(last['rate'])} {operation}s per second"
    if _rate(last) <= SEARCH_RATE_MIN:
        yield f"Even at the lowest rate, {rate}, {what}."
    else:
        yield (
            f"The rate of {operation}s is too noisy to confirm: short runs passed, but no long run did. In "
            f"the last one, at {rate}, {what}."
        )


def _plausible_range(search: Search, bound_ms: float) -> tuple[float, float]:
    """Return the range of rates in which the runs contradict each other, or in which there were none."""
    rate, attempts = search["rate"] or 0.0, search["attempts"]
    failed = [_rate(attempt) for attempt in attempts if not attempt["passed"]]
    if search["is_short_of_space"]:
        return min([rate, *failed]), rate
    held = [_rate(attempt) for attempt in attempts if attempt["passed"] and is_within(attempt, bound_ms)]
    return min([rate, *failed]), max([rate, *held, *map(_rate, _next_failures(search))])


def all_loads(document: MeasureDocument) -> list[Step]:
    attempts = (it for search in document.get("sustainable", {}).values() for it in search["attempts"])
    return [*document["runs"], *attempts]


def unexpected_errors(document: MeasureDocument) -> Counter[str]:
    """Count the loads' errors, except the refusals that they provoked by exceeding the sustainable rate."""
    unexpected: Counter[str] = Counter()
    for run in all_loads(document):
        sustained = sustainable_rate(document, run["operation"])
        is_overload = bool(sustained and (run["rate"] is None or run["rate"] > sustained))
        for text, count in errors_of([run]).items():
            if not (is_overload and text.startswith(_TOO_MANY_REQUESTS)):
                unexpected[text] += count
    return unexpected
