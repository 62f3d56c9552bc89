"""Turns the attempts of the steady clients into the longest wait of each cell, and prints the table."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.harness.service.table import CALLS, ROUTES, Column, Situation, cell

SERVED, NO_ANSWER = "served", "no answer"
WORSE_FACTOR, WORSE_S = 2.0, 1.0
"""A wait is worse than the control's if it exceeds it by this factor, and by this time."""


@dataclass(slots=True)
class Attempt:
    began: float
    ended: float = math.inf
    outcome: str = NO_ANSWER

    @property
    def has_timed_out(self) -> bool:
        return self.outcome == NO_ANSWER or "timed out" in self.outcome


class Wait(NamedTuple):
    """The longest of one cell. `problem` is empty if it kept the table's promise."""

    row: str
    call: str
    route: str
    seconds: float
    is_promised: bool
    was_refused: bool
    problem: str


def judge(
    row: str, situation: Situation, start: float, end: float, attempts: Mapping[Column, Sequence[Attempt]]
) -> list[Wait]:
    """Return the longest wait of each client between these times."""
    waits = []
    for column, all_made in attempts.items():
        promise, longest_s, problem = cell(situation, column), 0.0, ""
        made = [it for it in all_made if it.ended > start and it.began < end]
        for began, ended, outcome in _outages(made, {SERVED, *promise.refusals}):
            began, ended = max(began, start), min(ended, end)
            bound_s = promise.bound_s if began < start + promise.bound_s else promise.settled_s
            longest_s = max(longest_s, ended - began)
            if ended - began > bound_s:
                waited = f"waited {ended - began:.1f} s of {bound_s:g} from second {began - start:.1f}"
                problem = problem or f"{row}: {column} {waited} ({outcome})"
        for attempt in () if promise.may_retry else made:
            is_allowed = attempt.outcome == SERVED or (promise.may_time_out and attempt.has_timed_out)
            if not is_allowed and attempt.ended <= end:
                failed = f"failed at second {attempt.ended - start:.1f}"
                problem = problem or f"{row}: {column} {failed} ({attempt.outcome})"
        was_refused = any(it.outcome in promise.refusals for it in made)
        is_promised = promise.bound_s < math.inf or not promise.may_retry
        waits.append(Wait(row, *column[:2], longest_s, is_promised, was_refused, problem))
    return waits


def _outages(attempts: Iterable[Attempt], answers: set[str]) -> Iterator[tuple[float, float, str]]:
    """Yield the start, the end and the first outcome of each run of attempts that leads up to an answer."""
    first = None
    for attempt in attempts:
        first = first or attempt
        if attempt.outcome in answers:
            yield first.began, attempt.ended, first.outcome
            first = None
    if first:
        yield first.began, math.inf, first.outcome


def _by_cell(waits: Iterable[Wait]) -> dict[tuple[str, str, str], Wait]:
    """Keep the worst of the clients that share a cell, and prefer those that have a promise."""
    shared = defaultdict(list)
    for wait in waits:
        shared[wait[:3]].append(wait)
    return {
        place: max(found, key=lambda it: (bool(it.problem), it.is_promised, it.seconds))._replace(
            was_refused=any(it.was_refused for it in found)
        )
        for place, found in shared.items()
    }


def printed(waits: Sequence[Wait]) -> str:
    def shown(wait: Wait | None) -> str:
        if wait is None or not wait.is_promised:
            return "-"
        return f"{wait.seconds:.1f}" + ("!" if wait.problem else "r" * wait.was_refused)

    cells = _by_cell(waits)
    lines = [["", *CALLS]] + [
        [row, *("/".join(shown(cells.get((row, call, route))) for route in ROUTES) for call in CALLS)]
        for row in dict.fromkeys(wait.row for wait in waits)
    ]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    legend = f"the longest waits in s: {'/'.join(ROUTES)}; r: refused as allowed, -: no promise, !: too long"
    return "\n".join(
        [legend, *("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines)]
    )


def worse(waits: Iterable[Wait], control: Iterable[Wait]) -> list[str]:
    """Name the cells with a promise whose wait is clearly longer than in the control."""
    before = _by_cell(control)
    return [
        f"{wait.row}: {wait.call} by {wait.route} waited {wait.seconds:.1f} s, and {old.seconds:.1f} s before"
        for place, wait in _by_cell(waits).items()
        if wait.is_promised and (old := before.get(place))
        if wait.seconds > max(WORSE_FACTOR * old.seconds, old.seconds + WORSE_S)
    ]
