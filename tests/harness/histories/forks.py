"""Judges calls and watches that span several histories of one cluster (`raftd.shared.lineage`).

Each reply names its history, and must be true of that one. A call without a reply may have run in any, but
in one line of descent at most once.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from tests.harness.histories.check import check_since
from tests.harness.histories.records import Call, History
from tests.harness.histories.revisions import Revisions
from tests.harness.histories.watches import watch_problem


def fork_problems(
    history: History,
    calls: Sequence[Call],
    revisions: Mapping[int, Revisions],
    inherited: Mapping[int, int],
    current: int,
) -> Iterator[str]:
    """All mappings are by cluster id. `inherited` has the last revision that `calls` need not explain, and
    `current` is the history that still runs."""
    for call in calls:
        if call.response is not None and call.response.header.cluster_id not in revisions:
            yield f"a reply names no history: {call}"
    for cluster_id, its_revisions in revisions.items():
        # A history may have ended between the commit of an entry and its first application.
        last = float("inf") if cluster_id == current else its_revisions.last
        its_calls = [
            call
            for call in calls
            if call.response is None
            or (call.response.header.cluster_id == cluster_id and call.response.header.revision <= last)
        ]
        part = History(its_calls, queues=history.queues, jumps=history.jumps)
        yield from check_since(part, its_revisions, inherited[cluster_id]).problems
        events = [event for changes in its_revisions.changes.values() for event in changes]
        values = Counter(it.kv.value for it in events if not it.kv.key.startswith(history.queues))
        yield from (f"a put is done twice: {it!r}" for it, count in values.items() if it and count > 1)
    for watch in history.watches:
        # An open watch must have shown the current history, and one that has ended a part of any.
        problem = watch_problem(watch, revisions[current])
        if problem and (watch.caught_up or all(watch_problem(watch, it) for it in revisions.values())):
            yield problem
