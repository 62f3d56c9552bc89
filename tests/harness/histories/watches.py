"""A watch shows each event of its range once, in order, and never a part of a revision (hazard 41)."""

from collections import deque

from tests.harness.histories.records import Watch, one_line
from tests.harness.histories.revisions import Revisions, bare, in_range


def watch_problem(watch: Watch, revisions: Revisions) -> str | None:
    """Return the first thing that is wrong with a watch."""
    name = f"the watch of {watch.client} from revision {watch.start_revision}"
    shown = (max((it.kv.mod_revision for it in one.events), default=one.progress) for one in watch.deliveries)
    reached = list(shown)
    last = revisions.last if watch.caught_up else min(revisions.last, max(reached, default=0))
    due = deque(
        event
        for revision, changes in revisions.changes.items()
        if watch.start_revision <= revision <= last
        for event in changes
        if in_range(event.kv.key, watch.key, watch.range_end)
    )
    for delivery, revision in zip(watch.deliveries, reached, strict=True):
        for event in delivery.events:
            expected = due.popleft() if due else None
            if bare(event) != expected:
                return f"{name} shows {one_line(event)} for {one_line(expected) if expected else 'nothing'}"
            before = revisions.keys[event.kv.mod_revision - 1].get(event.kv.key)
            if event.HasField("prev_kv") and event.prev_kv != before:
                return f"{name} shows a wrong previous version: {one_line(event)}"
        if due and due[0].kv.mod_revision <= revision:
            return f"{name} reaches revision {revision} without {one_line(due[0])}"
    if max(reached, default=0) > revisions.last:
        return f"{name} reaches revision {max(reached)}, but the store ends at {revisions.last}"
    return f"{name} never shows {one_line(due[0])}" if due else None
