"""The verdict on a history: each answer fits its revision and its time, and each revision has one cause."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from raftd.shared.pb.kv_pb2 import Event
from tests.harness.histories.access import access_problems
from tests.harness.histories.first_seen import FirstSeen
from tests.harness.histories.leases import Leases
from tests.harness.histories.locks import lock_problems
from tests.harness.histories.model import KEY_REQUESTS, Execution, reports_change, without_headers
from tests.harness.histories.records import Call, History, one_line
from tests.harness.histories.revisions import EMPTY_REVISION, BrokenSequence, Revisions
from tests.harness.histories.unanswered import DELETED, Unanswered, values_written
from tests.harness.histories.watches import watch_problem

PROBLEMS_MAX = 20
"""Beyond so many problems, revisions without a cause are not described."""


@dataclass(slots=True)
class Verdict:
    """`problems` is empty if the store kept its guarantees. The numbers count revisions by their cause."""

    problems: list[str] = field(default_factory=list)
    answered_writes: int = 0
    unanswered_writes: int = 0
    ended_leases: int = 0
    executed: set[Call] = field(default_factory=set, compare=False)
    """The calls of unknown outcome that are the only possible cause of a revision."""


def check(history: History, events: Iterable[Event]) -> Verdict:
    """Judge a history by all events of the store, in their order."""
    try:
        revisions = Revisions(events)
    except BrokenSequence as error:
        return Verdict([str(error)])
    return check_since(history, revisions, EMPTY_REVISION)


def check_since(history: History, revisions: Revisions, inherited: int) -> Verdict:
    """Judge a history whose calls explain only the revisions after `inherited`."""
    first_seen = FirstSeen(history)
    verdict = Verdict()
    writers: dict[int, Call] = {}
    for call in history.calls:
        if call.response is None or not isinstance(call.request, KEY_REQUESTS):
            continue
        if problem := _answer_problem(call, revisions, first_seen):
            verdict.problems.append(f"{problem}: {call}")
        if reports_change(call.response):
            other = writers.setdefault(call.response.header.revision, call)
            if other is not call:
                verdict.problems.append(f"two writes have one revision: {other}; {call}")
    leases, unanswered = Leases(history, revisions, first_seen), Unanswered(history, revisions, first_seen)
    lease_ends: dict[int, int] = {}
    for revision, changes in revisions.changes.items():
        if revision in writers:
            verdict.answered_writes += 1
        elif revision <= inherited or all(event.kv.key.startswith(history.queues) for event in changes):
            continue
        elif leases.explain(revision):
            verdict.ended_leases += 1
            if not unanswered.candidates(revision):
                lease_ends[revisions.keys[revision - 1][changes[0].kv.key].lease] = revision
        elif unanswered.explain(revision):
            verdict.unanswered_writes += 1
        elif len(verdict.problems) < PROBLEMS_MAX:
            verdict.problems.append(f"revision {revision} has no cause: {_described(changes, history)}")
    verdict.executed = unanswered.sole_causes()
    verdict.problems += leases.problems()
    verdict.problems += lock_problems(history)
    verdict.problems += access_problems(history, revisions, first_seen, lease_ends)
    verdict.problems += filter(None, (watch_problem(watch, revisions) for watch in history.watches))
    return verdict


def _answer_problem(call: Call, revisions: Revisions, first_seen: FirstSeen) -> str | None:
    revision, wrote = call.response.header.revision, reports_change(call.response)
    found = revision - 1 if wrote else revision
    if found not in revisions.keys or revision > revisions.last:
        return f"lost, the store ends at revision {revisions.last}"
    execution = Execution(call.request, revisions, found)
    if execution.response != without_headers(call.response):
        return f"wrong answer, {one_line(execution.response)} is right"
    if wrote and execution.events != revisions.changes[revision]:
        return f"lost, its revision has {', '.join(map(one_line, revisions.changes[revision]))}"
    known_at = first_seen.known_at(found + 1)
    if known_at < call.begun and not getattr(call.request, "serializable", False):
        return f"stale, revision {found + 1} was known at {known_at:.4f}"
    return None


def _described(changes: list[Event], history: History) -> str:
    """Return the events, and the calls that have their values: these were refused, or executed twice."""
    values = {event.kv.value for event in changes} - {DELETED}
    calls = [call for call in history.calls if values.intersection(values_written(call.request))]
    return "; ".join([*map(one_line, changes), *map(str, calls)])
