"""Stores a revision with a very large number of events, such as a large deletion, in little more memory than
its serialized message. As separate objects, a million events would take three times as much.

So consecutive events are joined into *runs*: single `Change` objects that hold many encoded events.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raftd.kv.mvcc.events import Change
from raftd.shared.limits import KIB
from raftd.watch.messages import event_field
from raftd.watch.range_index import KeyRange

SEPARATE_CHANGES: Final = 4096
"""This many changes of each revision are left as they are."""
RUN_BYTES: Final = 32 * KIB
"""A run ends once it has this size, which is far below that of a fragment."""


def in_runs(changes: Iterable[Change], ranges: Collection[KeyRange]) -> Iterator[Change]:
    """Yield the changes, with those of a large revision joined into runs that are wholly inside or outside
    each of the ranges. Runs outside all of them are dropped."""
    bounds = sorted({bound for keys in ranges for bound in keys if bound is not None})
    run: list[Change] = []
    revision = count = run_bytes = 0
    run_kind = (0, False, 0)
    for change in changes:
        count = count + 1 if change.revision == revision else 1
        revision = change.revision
        kind = revision, change.is_delete, bisect_right(bounds, change.key)
        if run and (kind != run_kind or run_bytes >= RUN_BYTES):
            yield from _join(run, ranges)
            run, run_bytes = [], 0
        if count <= SEPARATE_CHANGES:
            yield change
        else:
            run.append(change)
            run_kind, run_bytes = kind, run_bytes + len(change.with_prev or change.event)
    if run:
        yield from _join(run, ranges)


def _join(run: list[Change], ranges: Collection[KeyRange]) -> list[Change]:
    first = run[0]
    if not any(start <= first.key and (end is None or first.key < end) for start, end in ranges):
        return []
    events = b"".join([event_field(change.event) for change in run])
    with_prev = None
    if first.with_prev is not None:
        with_prev = b"".join([event_field(change.with_prev or change.event) for change in run])
    return [Change(first.revision, first.key, first.is_delete, events, with_prev, is_run=True)]
