"""The hub of a node's watches: delivers each event to its watchers, exactly once and in order.

Every watcher has a `next_revision`: all events in its range below that have been put into its stream's
outbox, and none from there on. A *synced* watcher gets events as they are applied. A *lagging* one (it
started in the past, or its outbox was full) is served from the history until it has caught up. Because
delivery depends only on `next_revision`, no event is lost, duplicated or reordered when a watcher switches
between the two paths.

The hub is synchronous and has no clock: `raftd.watch.publisher` reads the store, and `raftd.services.watch`
sends the outboxes to the clients. Long operations are generators, which yield to let other tasks run.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftd.kv.mvcc.events import Change, EventFilter
from raftd.serving.admission.unsent import Backlog
from raftd.serving.frontend.outbox import Outbox
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID, PLAIN, EventOptions, control_response
from raftd.shared.etcd import key_ranges
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.session.fast_codec import header_only
from raftd.watch.messages import event_field, events_response
from raftd.watch.range_index import Group, KeyRange, RangeIndex


@dataclass(frozen=True, slots=True)
class EventBatch:
    """All changes with first ≤ revision ≤ last, in order, except those before `compacted_revision` and those
    of keys in `left_out`. The latter are too many: their watchers are served from the history, so that other
    watchers need not wait."""

    first: int
    last: int
    changes: Sequence[Change]
    compacted_revision: int = -1
    left_out: KeyRange | None = None


@dataclass(frozen=True, slots=True)
class Limits:
    fragment_bytes: int
    """The size of the events in one message, if the client asked for fragments."""
    slice_watchers: int
    """Deliveries between two yields."""
    catch_up_watchers: int
    """Watchers served from one history read."""


CHANGES_PER_TURN: Final = 2048
"""Changes processed between two yields: about 3 ms."""


class WatchersOutbox(Outbox):
    """The outbox of a stream, with the watchers that fill it."""

    def __init__(
        self, notify: Callable[[], None], send_at_once: Callable[[Serialized], bool], backlog: Backlog
    ) -> None:
        super().__init__(notify, send_at_once, backlog)
        self.asked_progress: int | None = None
        """The minimum revision for the answer to the client's last progress request."""
        self.watchers: dict[int, Watcher] = {}


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch. It is *synced* while it has a `group` in the index, and *lagging* while it is served from
    the history. `is_active` is True until it ends."""

    outbox: WatchersOutbox
    id: int
    key_range: KeyRange
    next_revision: int
    options: EventOptions = PLAIN
    progress_notify: bool = False
    is_active: bool = True
    is_quiet: bool = True
    """True if there has been no event since the last periodic progress notification."""
    group: Group[Watcher] | None = None
    was_synced: bool = False
    start_revision: int = 0
    """The revision at which the watch began. A client that has seen no event resumes from there."""
    wants_large_read: bool = False
    """True until the first events are sent, if the client expects them in one large response."""

    def has_all_through(self, revision: int) -> bool:
        """True if this watcher may be sent a progress notification for `revision`, which all synced watchers
        have reached. A watcher that starts at a later revision is not notified yet."""
        return self.group is not None and self.next_revision <= revision + 1

    def is_interested_in(self, change: Change) -> bool:
        if change.revision < self.next_revision:
            return False
        return not (self.options.no_delete if change.is_delete else self.options.no_put)


class Hub:
    """All watchers of a node. Delivery to synced watchers has started up to `revision`, and finished up to
    `complete_revision`. `answered_revision` and `compacted_revision` return what the node has acknowledged to
    clients, which may be slightly ahead of what can be read."""

    def __init__(
        self,
        revision: int,
        limits: Limits,
        answered_revision: Callable[[], int],
        compacted_revision: Callable[[], int],
    ) -> None:
        self.revision = revision
        self.complete_revision = revision
        self.on_lagging: Callable[[], None] = lambda: None
        """Called when a watcher starts lagging."""
        self.on_watched: Callable[[bool], None] = lambda is_watched: None
        """Called when `is_watched` changes: before the first watcher or progress request, and after the
        last."""
        self._limits = limits
        self._answered_revision = answered_revision
        self._compacted_revision = compacted_revision
        self._synced: RangeIndex[Watcher] = RangeIndex()
        self._synced_count = 0
        self._outboxes: set[WatchersOutbox] = set()
        self._lagging: dict[Watcher, None] = {}
        self._isolated: dict[Watcher, None] = {}
        """Lagging watchers that are served individually, because serving them together failed."""
        self._progress_requests: dict[WatchersOutbox, None] = {}
        self.is_watched = False
        """True if there is a watcher or a pending progress request. Otherwise `revision` may be stale."""
        self.prev_kv_count = 0
        """Number of watchers that want to see previous values."""

    @property
    def counts(self) -> tuple[int, int]:
        """Return the numbers of synced and of lagging watchers."""
        return self._synced_count, len(self._lagging)

    @property
    def pending_responses(self) -> int:
        """The number of responses that are queued for clients."""
        return sum(map(len, self._outboxes))

    # Watchers

    def add(self, watcher: Watcher) -> None:
        """Add a watcher. Its `created` reply goes into the outbox before any of its events can."""
        self._start_watching()
        if watcher.options.prev_kv:
            self.prev_kv_count += 1
        watcher.start_revision = watcher.next_revision
        outbox = watcher.outbox
        outbox.watchers[watcher.id] = watcher
        self._outboxes.add(outbox)
        outbox.show(self._answered_revision())
        outbox.put(control_response(header_only(outbox.shown_revision), watcher.id, created=True))
        if watcher.next_revision > self.revision:
            self._sync(watcher)
        else:
            self._lagging[watcher] = None
            self.on_lagging()

    def cancel(self, watcher: Watcher, *, compact_revision: int = 0, reason: str = "") -> None:
        """Cancel a watch and notify its client."""
        self.remove(watcher)
        outbox = watcher.outbox
        outbox.show(self._answered_revision())
        outbox.put(
            control_response(
                header_only(outbox.shown_revision),
                watcher.id,
                canceled=True,
                compact_revision=compact_revision,
                cancel_reason=reason,
            )
        )

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher without notifying its client. Idempotent."""
        if watcher.options.prev_kv and watcher.is_active:
            self.prev_kv_count -= 1
        watcher.is_active = False
        watcher.outbox.watchers.pop(watcher.id, None)
        self._unsync(watcher)
        self._lagging.pop(watcher, None)
        self._isolated.pop(watcher, None)
        self._stop_if_idle()

    def leave(self, outbox: WatchersOutbox) -> None:
        """End a stream and all its watches."""
        self._outboxes.discard(outbox)
        self._progress_requests.pop(outbox, None)
        for watcher in list(outbox.watchers.values()):
            self.remove(watcher)
        self._stop_if_idle()

    def _start_watching(self) -> None:
        if not self.is_watched:
            self.on_watched(True)
            self.is_watched = True

    def _stop_if_idle(self) -> None:
        if self.is_watched and not (self._synced_count or self._lagging or self._progress_requests):
            self.is_watched = False
            self.on_watched(False)

    def _sync(self, watcher: Watcher) -> None:
        assert watcher.next_revision > self.revision, (watcher.next_revision, self.revision)
        watcher.group = self._synced.add(watcher.key_range, watcher)
        watcher.was_synced = True
        watcher.wants_large_read = False
        self._synced_count += 1

    def _unsync(self, watcher: Watcher) -> None:
        if watcher.group is not None:
            self._synced.remove(watcher.group, watcher)
            watcher.group = None
            self._synced_count -= 1

    # Events as they are applied

    def skip_to(self, revision: int) -> None:
        """Skip the events up to `revision`, while there are no watchers."""
        assert not self.is_watched
        if self.complete_revision == self.revision:  # otherwise `publish` is still running
            self.revision = self.complete_revision = max(self.revision, revision)

    def publish(self, batch: EventBatch) -> Iterator[None]:
        """Deliver a batch to the synced watchers. Exhaust the iterator before publishing the next batch.

        Other tasks add watchers while this yields. `revision` therefore moves first: a watcher that needs any
        of this batch then counts as lagging, and does not join a delivery that is half over.
        `complete_revision` moves last, because a progress notification promises that all events up to it have
        been sent.
        """
        assert batch.first == self.revision + 1, (batch.first, self.revision)
        self.revision = batch.last
        if batch.compacted_revision > batch.first:
            yield from self._make_range_lag(batch, b"", None)
        elif batch.left_out is not None:
            yield from self._make_range_lag(batch, *batch.left_out)
        else:
            changes_by_group: dict[Group[Watcher], list[Change]] = {}
            yield from _assign_to_groups(batch.changes, self._synced, changes_by_group)
            for group, changes in changes_by_group.items():
                yield from self._deliver(
                    list(group.members), changes, batch.last, hold_back=self._start_lagging
                )
        self.complete_revision = batch.last
        self._answer_progress_requests()

    def on_publish_failed(self, batch: EventBatch) -> Iterator[None]:
        """After `publish` has failed, make the watchers that it did not serve lag, so that they get the
        events from the history."""
        yield from self._make_range_lag(batch, b"", None)
        self.complete_revision = batch.last
        self._answer_progress_requests()

    def _make_range_lag(self, batch: EventBatch, start: bytes, end: bytes | None) -> Iterator[None]:
        """Make the watchers of keys with start ≤ key < end lag, because the batch lacks their events.
        Catching up then delivers the events, or reports them as compacted."""
        for group in self._synced.groups():
            is_after_range = end is not None and end <= group.start
            is_before_range = group.end is not None and group.end <= start
            if is_after_range or is_before_range:
                continue
            for watcher in list(group.members):
                if watcher.next_revision <= batch.last:
                    self._start_lagging(watcher, max(watcher.next_revision, batch.first))
            yield

    def _start_lagging(self, watcher: Watcher, next_revision: int) -> None:
        self._unsync(watcher)
        watcher.next_revision = next_revision
        self._lagging[watcher] = None
        self.on_lagging()

    # Events from the history

    def next_catch_up(self) -> CatchUp | None:
        """Choose lagging watchers whose outbox has capacity, and the revisions to read for them."""
        chosen: list[Watcher] = []
        for watcher in self._isolated or self._lagging:
            is_alike = not chosen or watcher.wants_large_read == chosen[0].wants_large_read
            if is_alike and watcher.outbox.backlog.free_bytes > 0:
                chosen.append(watcher)
                if self._isolated or len(chosen) == self._limits.catch_up_watchers:
                    break
        if not chosen:
            return None
        first = min(watcher.next_revision for watcher in chosen)
        return CatchUp(first, self.revision, any(watcher.options.prev_kv for watcher in chosen), chosen)

    def deliver_history(self, catch_up: CatchUp, batch: EventBatch) -> Iterator[None]:
        """Deliver a batch from the history to the chosen watchers, and sync those that have caught up.

        A new watcher that starts at a compacted revision is cancelled, even if its events have not been
        removed yet. A watcher that was synced before is served as long as its events exist.

        Watchers may have been cancelled since they were chosen, and `revision` may have moved on, so both are
        rechecked. The last loop does not yield. A watcher is compared with `revision` and joins the synced
        ones in one step, so no batch can be published in between and be missed. The loop also advances the
        watchers that had no events in the batch, but not the watchers whose outbox was full, which would skip
        their undelivered events.
        """
        compacted_revision = max(batch.compacted_revision, self._compacted_revision())
        index: RangeIndex[Watcher] = RangeIndex()
        for watcher in catch_up.watchers:
            if not self._is_lagging(watcher) or watcher.next_revision > batch.last:
                continue
            oldest_revision = batch.compacted_revision if watcher.was_synced else compacted_revision
            if watcher.next_revision < oldest_revision:
                self.cancel(watcher, compact_revision=compacted_revision)
            else:
                index.add(watcher.key_range, watcher)
        if len(batch.changes) > self._limits.slice_watchers:
            yield  # only for large batches, or new events would keep the watchers from ever catching up
        changes_by_group: dict[Group[Watcher], list[Change]] = {}
        yield from _assign_to_groups(batch.changes, index, changes_by_group)
        stuck_watchers: set[Watcher] = set()
        hold_back = partial(_note_stuck, stuck_watchers)
        for group, changes in changes_by_group.items():
            yield from self._deliver(list(group.members), changes, batch.last, hold_back=hold_back)
        for watcher in catch_up.watchers:
            if not self._is_lagging(watcher) or watcher in stuck_watchers:
                continue
            watcher.next_revision = max(watcher.next_revision, batch.last + 1)
            del self._lagging[watcher]
            self._isolated.pop(watcher, None)
            if watcher.next_revision > self.revision:
                self._sync(watcher)
            else:  # move it to the end of the queue
                self._lagging[watcher] = None
        self._answer_progress_requests()

    def on_catch_up_failed(self, catch_up: CatchUp, reason: str) -> Watcher | None:
        """Handle a failure to serve the chosen watchers. A single watcher is cancelled and returned. Several
        are served individually from now on, because only one of them may be the cause."""
        watchers = [watcher for watcher in catch_up.watchers if self._is_lagging(watcher)]
        if len(catch_up.watchers) > 1:
            self._isolated.update(dict.fromkeys(watchers))
            return None
        for watcher in watchers:
            self.cancel(watcher, reason=reason)
        return catch_up.watchers[0]

    def _is_lagging(self, watcher: Watcher) -> bool:
        return watcher in self._lagging

    # Delivery

    def _deliver(
        self,
        watchers: Iterable[Watcher],
        changes: list[Change],
        last_revision: int,
        *,
        hold_back: Callable[[Watcher, int], None],
    ) -> Iterator[None]:
        """Put the changes, which cover the revisions up to `last_revision`, into the outboxes of the watchers
        of one range.

        The events are encoded once for all watchers that have the same options and need the same revisions.
        Encoding may yield, and a client may cancel its watch at any yield, so `is_active` is checked only
        afterwards.

        A watcher gets all of its events or none. It gets none if its outbox is full, or if it wants previous
        values and the changes were collected without them. `hold_back` is then called with the revision of
        the first event that it misses, and must arrange for the watcher to be served from the history,
        starting there.
        """
        encoded_by_variant: dict[tuple[EventOptions, int], list[Serialized]] = {}
        for number, watcher in enumerate(watchers):
            if number % self._limits.slice_watchers == self._limits.slice_watchers - 1:
                yield
            # 0 stands for all revisions of the changes.
            first_revision = watcher.next_revision if watcher.next_revision > changes[0].revision else 0
            variant = watcher.options, first_revision
            messages = encoded_by_variant.get(variant)
            if messages is None:
                messages = encoded_by_variant[variant] = yield from self._encode_events(watcher, changes)
            if not (messages and watcher.is_active):
                continue
            if watcher.outbox.backlog.free_bytes <= 0 or (
                watcher.options.prev_kv and any(change.with_prev is None for change in changes)
            ):
                revision = next(change.revision for change in changes if watcher.is_interested_in(change))
                hold_back(watcher, revision)
                continue
            self._send(watcher, messages, last_revision)

    def _encode_events(
        self, watcher: Watcher, changes: Iterable[Change]
    ) -> Generator[None, None, list[Serialized]]:
        """Return the events that the watcher wants, one blob for each message."""
        messages: list[Serialized] = []
        # The current message. Its first `joined_pieces` pieces are final, and the others are single events.
        pieces: list[bytes] = []
        size_bytes = joined_pieces = 0
        for number, change in enumerate(changes, 1):
            if number % CHANGES_PER_TURN == 0:
                # One revision may have a million events, too many to join in one step.
                if len(pieces) > joined_pieces:
                    pieces[joined_pieces:] = [b"".join(pieces[joined_pieces:])]
                    joined_pieces += 1
                yield
            if not watcher.is_interested_in(change):
                continue
            event = (change.with_prev or change.event) if watcher.options.prev_kv else change.event
            event = event if change.is_run else event_field(event)
            if pieces and watcher.options.fragment and size_bytes + len(event) > self._limits.fragment_bytes:
                messages.append(_message_of(pieces, joined_pieces))
                pieces, size_bytes, joined_pieces = [], 0, 0
            pieces.append(event)
            size_bytes += len(event)
            if change.is_run:  # a run is not joined with its neighbours, which would double its memory
                if len(pieces) > joined_pieces + 2:
                    pieces[joined_pieces:-1] = [b"".join(pieces[joined_pieces:-1])]
                joined_pieces = len(pieces)
        if pieces:
            messages.append(_message_of(pieces, joined_pieces))
        return messages

    def _send(self, watcher: Watcher, messages: Sequence[Serialized], last_revision: int) -> None:
        outbox = watcher.outbox
        outbox.show(last_revision)
        for number, message in enumerate(messages, 1):
            has_more = number < len(messages)
            outbox.put(events_response(outbox.shown_revision, watcher.id, message, more=has_more))
        watcher.next_revision = last_revision + 1
        watcher.is_quiet = watcher.wants_large_read = False

    # Progress

    def ask_progress(self, outbox: WatchersOutbox, revision: int = 0) -> None:
        """Answer a progress request once all the stream's watchers have caught up with the current revision,
        and with `revision`."""
        self._start_watching()
        outbox.asked_progress = max(self._answered_revision(), outbox.shown_revision, revision)
        self._progress_requests[outbox] = None
        self._answer_progress_requests()

    def notify_progress(self, outbox: WatchersOutbox) -> None:
        """Notify each watcher that asked for periodic progress and has seen no event since the last time."""
        for watcher in outbox.watchers.values():
            if watcher.progress_notify and watcher.has_all_through(self.complete_revision):
                if watcher.is_quiet and self.complete_revision >= outbox.shown_revision:
                    outbox.shown_revision = self.complete_revision
                    outbox.put(control_response(header_only(self.complete_revision), watcher.id))
                watcher.is_quiet = True

    def notify_resume_points(self, outbox: WatchersOutbox, *, is_behind: bool = False) -> None:
        """Before a stream ends, send a progress notification to each watcher whose start revision may be
        compacted, even if the client did not ask for notifications. The client can then resume the watch from
        that later revision. A member that `is_behind` notifies all watchers, since it may have missed a
        compaction."""
        compacted_revision = self.complete_revision + 1 if is_behind else self._compacted_revision()
        for watcher in outbox.watchers.values():
            if watcher.start_revision < compacted_revision and watcher.group is not None:
                revision = max(self.complete_revision, watcher.next_revision - 1)  # `publish` may be running
                outbox.put(control_response(header_only(revision), watcher.id))

    def _answer_progress_requests(self) -> None:
        """Answer the progress requests that can be answered now.

        The answer tells the client that every watch of its stream has had all events up to a revision, and
        the client may resume from there. So the answer waits while one of the watches lags, and while a batch
        is half delivered.
        """
        for outbox in list(self._progress_requests):
            assert outbox.asked_progress is not None
            if self.complete_revision < max(outbox.asked_progress, outbox.shown_revision):
                continue
            if self.complete_revision < self.revision:
                return  # `publish` is still running
            if not all(
                watcher.has_all_through(self.complete_revision) for watcher in outbox.watchers.values()
            ):
                continue
            del self._progress_requests[outbox]
            outbox.asked_progress = None
            outbox.shown_revision = self.complete_revision
            outbox.put(control_response(header_only(self.complete_revision), INVALID_WATCH_ID))
        self._stop_if_idle()


def _note_stuck(stuck: set[Watcher], watcher: Watcher, next_revision: int) -> None:
    """Leave a watcher at the first event that it could not take."""
    watcher.next_revision = next_revision
    stuck.add(watcher)


def _message_of(pieces: list[bytes], joined_pieces: int) -> Serialized:
    return Chunks(pieces) if joined_pieces > 1 else b"".join(pieces)


def _assign_to_groups(
    changes: Sequence[Change],
    index: RangeIndex[Watcher],
    changes_by_group: dict[Group[Watcher], list[Change]],
) -> Iterator[None]:
    """Add each change to the list of every group whose range contains its key."""
    only_group = index.only()  # for example, one client reading the whole history
    for first in range(0, len(changes), CHANGES_PER_TURN):
        if first:
            yield
        some_changes = changes[first : first + CHANGES_PER_TURN]
        if only_group is not None:
            if matching := [change for change in some_changes if only_group.has_key(change.key)]:
                changes_by_group.setdefault(only_group, []).extend(matching)
            continue
        for change in some_changes:
            for group in index.matching(change.key):
                changes_by_group.setdefault(group, []).append(change)


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Events to read from the history, and the watchers that wait for them."""

    first: int
    last: int
    wants_prev: bool
    watchers: Sequence[Watcher]

    @property
    def only(self) -> EventFilter:
        """A filter for the changes that the watchers want."""
        ranges = dict.fromkeys([key_ranges.KeyRange(*watcher.key_range) for watcher in self.watchers])
        return EventFilter(list(ranges), deletes=all(watcher.options.no_put for watcher in self.watchers))
