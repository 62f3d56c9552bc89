"""Passes the events of applied entries to the hub, without reading them back from the tables.

An entry is applied only after a majority has it on disk, so no crash can undo an event that a watcher has
seen.
"""

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final, NamedTuple

from raftd import config
from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.mvcc.events import Change, Compacted, EventFilter, changes_of, read_changes
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.metadata import State
from raftd.kv.schema.payload_codec import decode_payload
from raftd.kv.schema.tables import Reader
from raftd.serving.frontend.watch_rules import METHOD
from raftd.shared.pb import rpc_pb2
from raftd.shared.tasks.containment import report
from raftd.store import FATAL_STORE_ERRORS, NeedsWorker
from raftd.watch.hub import EventBatch, Hub
from raftd.watch.range_index import KeyRange
from raftd.watch.runs import in_runs

MAX_KEPT_BATCHES: Final = 4
"""Batches that are read just before a compaction, for watchers that have not received them yet."""
WATCH_CHANGE_OVERHEAD_BYTES: Final = 200
HUGE_BATCH_CHANGES: Final = 100_000
"""Only a single revision, such as a large deletion, makes a larger batch."""


class RevisionTooLarge(Exception):
    def __init__(self, revision: int) -> None:
        super().__init__(
            f"raftd: the events of revision {revision} do not fit in this node's memory: watch fewer keys, "
            "start from a later revision, or leave out prev_kv"
        )


class Gap(NamedTuple):
    """A gap in the buffer: revisions whose events must be read from the tables, because they are too large or
    were applied while there were no watchers."""

    first: int
    last: int
    keys: tuple[bytes, bytes | None] | None = None
    """A key range that contains all the gap's events, if known."""


class _Queued(NamedTuple):
    batch: EventBatch
    size_bytes: int


class EventBuffer:
    """A queue of events that is filled where entries are applied, and drained on the Trio thread.

    Invariant: the queue covers all revisions from the hub's next one on that were applied while there were
    watchers.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._queue: deque[_Queued | Gap] = deque()
        """Batches, and the gaps between them."""
        self._saved_batches: deque[EventBatch] = deque()
        """Events from gaps, saved just before a compaction would have removed them."""
        # Used while an entry is applied:
        self._queued_through = 0
        """The last revision in the queue."""
        self._gaps: deque[Gap] = deque()
        self._saved_through = 0
        self._added_bytes = 0
        # Used by the Trio thread:
        self._taken_bytes = 0

    # While an entry is applied, on the event loop or on a worker.

    def add(self, transaction: Reader, applied: Applied) -> None:
        """Add the events of an entry that has just been applied in this transaction."""
        if not self._hub.is_watched or applied.first_revision > applied.revision:
            return
        try:
            self._add(transaction, applied)
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:  # a watch must never fail the apply
            log_failure(f"the events of revision {applied.revision} are read from the tables", error)
            self._add_gap(applied.revision)

    def _add(self, transaction: Reader, applied: Applied) -> None:
        """Queue an entry's events, or a gap in their place.

        Applying never waits for watchers, and never keeps unbounded memory for them. Whatever does not fit
        becomes a gap, which the publisher reads from the tables when it gets there. The revisions that were
        applied while nobody watched become a gap too, so that the queue has no holes.

        This may run on a worker while the Trio thread takes from the queue. That is why the size is the
        difference of two counters, each of which only one side writes.
        """
        self._add_gap(applied.first_revision - 1)
        has_capacity = self._added_bytes - self._taken_bytes < config.WATCH_QUEUED_BYTES
        entry_changes = changes_of(transaction, applied, wants_prev=self._hub.prev_kv_count > 0)
        if not has_capacity or entry_changes is None:
            self._add_gap(applied.revision, applied.deleted)
            return
        changes: list[Change] = []
        batch_bytes = 0
        for change in entry_changes:
            changes.append(change)
            batch_bytes += size_bytes(change)
            if batch_bytes > config.WATCH_ENTRY_BYTES:
                self._add_gap(applied.revision)
                return
        self._queue.append(
            _Queued(EventBatch(applied.first_revision, applied.revision, changes), batch_bytes)
        )
        self._added_bytes += batch_bytes
        self._queued_through = applied.revision

    def keep_before(self, transaction: Reader, entry: Entry) -> None:
        """Save the events in gaps that this entry's compaction would remove. Call this before applying the
        entry."""
        if not self._hub.is_watched:
            return
        try:
            self._keep_before(transaction, entry)
        except NeedsWorker:  # the worker continues after the batches that are saved
            raise
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:
            log_failure("watchers that missed the compacted events are cancelled", error)

    def _keep_before(self, transaction: Reader, entry: Entry) -> None:
        """Read the gaps that the hub has not reached, as far as the entry compacts.

        Their events exist only in the tables. Without this, a compaction right after a large write would
        cancel watchers that have kept up. At most `MAX_KEPT_BATCHES` are saved; watchers that need more are
        cancelled as compacted.
        """
        self._add_gap(State.load(transaction).revision)
        while self._gaps and self._gaps[0].last <= self._hub.revision:
            self._gaps.popleft()
        if not self._gaps:
            return
        first = max(self._hub.revision + 1, self._saved_through + 1, self._gaps[0].first)
        # The compacted revision's own events survive, but not their previous values.
        last_affected = _compacted_by(entry)
        if self._hub.prev_kv_count == 0:
            last_affected -= 1
        last = min(self._gaps[-1].last, last_affected)
        while first <= last and len(self._saved_batches) < MAX_KEPT_BATCHES:
            batch = read_batch(transaction, first, last, wants_prev=True)
            if batch.compacted_revision > first:
                return
            self._saved_batches.append(batch)
            self._saved_through = batch.last
            first = batch.last + 1

    def _add_gap(self, last: int, keys: tuple[bytes, bytes | None] | None = None) -> None:
        """Record a gap from the end of the queue up to revision `last`."""
        first = max(self._queued_through, self._hub.revision) + 1
        if first <= last:
            gap = Gap(first, last, keys)
            self._gaps.append(gap)
            self._queue.append(gap)
            self._queued_through = last

    # The Trio thread.

    def take(self, first: int, last: int) -> EventBatch | None:
        """Return the buffered events from revision `first` on, or None if they must be read from the tables.
        `last` is the last revision that the node knows to be applied."""
        self._drop_before(first)
        if self._queue and isinstance(head := self._queue[0], Gap) and head.keys is not None:
            return EventBatch(first, head.last, (), left_out=head.keys)
        batches: list[EventBatch] = []
        taken_bytes = 0
        while self._queue and taken_bytes < config.WATCH_READ_BYTES:
            head = self._queue[0]
            if isinstance(head, Gap) or head.batch.first > last:
                break
            batches.append(head.batch)
            taken_bytes += head.size_bytes
            self._queue.popleft()
        self._taken_bytes += taken_bytes
        return from_revision(first, batches) if batches else None

    def gap_end(self, first: int, last: int) -> int:
        """Return the last revision whose events must be read from the tables."""
        self._drop_before(first)
        head = self._queue[0] if self._queue else None
        return min(head.last, last) if isinstance(head, Gap) else last

    def take_kept(self, first: int) -> EventBatch | None:
        """Return the events from `first` on that were saved before a compaction, if any."""
        while self._saved_batches and self._saved_batches[0].last < first:
            self._saved_batches.popleft()
        if not self._saved_batches or self._saved_batches[0].first > first:
            return None
        return from_revision(first, [self._saved_batches.popleft()])

    def _drop_before(self, first: int) -> None:
        while self._queue:
            head = self._queue[0]
            if isinstance(head, Gap):
                if head.last >= first:
                    return
            elif head.batch.last >= first:
                return
            else:
                self._taken_bytes += head.size_bytes
            self._queue.popleft()


def log_failure(consequence: str, error: Exception) -> None:
    """Log an unexpected error in serving watches. Such an error cancels at most one watch."""
    report("watch", error, method=METHOD, consequence=consequence)


def _compacted_by(entry: Entry) -> int:
    """Return the highest revision at which an entry compacts."""
    return max(
        rpc_pb2.CompactionRequest.FromString(request).revision
        for group in decode_payload(entry.payload).groups
        for kind, request in zip(group.kinds, group.requests, strict=True)
        if kind == Kind.COMPACT
    )


def from_revision(first: int, batches: list[EventBatch]) -> EventBatch:
    """Join consecutive batches into one that starts at `first`."""
    changes = (
        batches[0].changes if len(batches) == 1 else [change for batch in batches for change in batch.changes]
    )
    if batches[0].first < first:
        changes = [change for change in changes if change.revision >= first]
    return EventBatch(first, batches[-1].last, changes)


def size_bytes(change: Change) -> int:
    """Estimate the memory that a change takes."""
    return len(change.event) + len(change.with_prev or b"") + WATCH_CHANGE_OVERHEAD_BYTES


def read_batch(
    reader: Reader,
    first: int,
    last: int,
    wants_prev: bool,
    only: EventFilter | None = None,
    *,
    is_large: bool = False,
    ranges: Collection[KeyRange] = (),
    on_huge: Callable[[], object] = tuple,
) -> EventBatch:
    """Read the events from `first` on, in whole revisions, up to `last` or the size limit. Compacted
    revisions are skipped. Changes that do not match `only` may be omitted. With `is_large`, the limits of a
    first read apply. `on_huge` is called once the batch has `HUGE_BATCH_CHANGES`.

    With `ranges`, the batch serves only the watchers of those ranges, and large revisions are packed by
    `in_runs`. Raises `RevisionTooLarge` if a revision still does not fit in memory.
    """
    first_read_end = first + config.WATCH_FIRST_READ_REVISIONS if is_large else 0
    changes: list[Change] = []
    batch_bytes = 0
    try:
        stored_changes = read_changes(reader, first, last, wants_prev=wants_prev, wanted=only)
        for change in in_runs(stored_changes, ranges) if ranges else stored_changes:
            limit_bytes = (
                config.WATCH_FIRST_READ_BYTES if change.revision < first_read_end else config.WATCH_READ_BYTES
            )
            if batch_bytes >= limit_bytes and change.revision > changes[-1].revision:
                return EventBatch(first, changes[-1].revision, changes)
            changes.append(change)
            batch_bytes += size_bytes(change)
            if len(changes) == HUGE_BATCH_CHANGES:
                on_huge()
            if ranges and batch_bytes > config.WATCH_REVISION_BYTES:
                raise RevisionTooLarge(change.revision)
    except Compacted as compacted:
        surviving_batch = read_batch(
            reader, compacted.revision, last, wants_prev, only, ranges=ranges, on_huge=on_huge
        )
        return replace(surviving_batch, first=first, compacted_revision=compacted.revision)
    return EventBatch(first, last, changes)
