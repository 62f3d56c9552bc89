"""The hub of all watches of one node: which event goes to whom, exactly once and in order.

Every watcher has a `next_revision`: all events of its range below it have been put into its stream's
outbox, none from there on. A watcher that is *synced* sees events as they are applied; one that *lags* (it
asked for the past, or its outbox was full) is served from the history in the store until it has reached the
others. Because what is delivered depends on `next_revision` alone, nothing is lost, doubled or out of order,
wherever the two ways meet (hazard 41).

Synchronous and without a clock: `raftd.watch.publisher` reads the store, `raftd.services.watch` writes the
outboxes to the clients. What takes long is a generator, which yields wherever other work may go on.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftd.kv.mvcc.events import Change, Wanted
from raftd.shared.frontend.outbox import Outbox
from raftd.shared.frontend.watch_rules import INVALID_WATCH_ID, PLAIN, EventOptions, control_response
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb.rpc_pb2 import ResponseHeader
from raftd.watch.messages import event_field, events_response
from raftd.watch.range_index import Group, KeyRange, RangeIndex


@dataclass(frozen=True, slots=True)
class Batch:
    """All changes with first ≤ revision ≤ last, in order. Those before `compacted_revision` are missing. So
    are those of keys in `left_out`, because they are very many: who watches these is served from the history,
    and nobody else waits."""

    first: int
    last: int
    changes: Sequence[Change]
    compacted_revision: int = -1
    left_out: KeyRange | None = None


@dataclass(frozen=True, slots=True)
class Limits:
    outbox_bytes: int
    """Above it a stream's watchers lag instead of being sent more."""
    fragment_bytes: int
    """Events in one message, where a client asked for fragments."""
    slice_watchers: int
    """Deliveries after which other work may go on."""
    catch_up_watchers: int
    """Watchers that are served from one reading of the history."""


CHANGES_PER_TURN: Final = 2048
"""Changes that are handled before other tasks get their turn: some 3 ms."""


class WatchersOutbox(Outbox):
    """The outbox of a stream, with the watchers that fill it."""

    def __init__(
        self, ring: Callable[[], None], send_at_once: Callable[[Serialized], bool] = lambda message: False
    ) -> None:
        super().__init__(ring, send_at_once)
        self.asked_progress: int | None = None
        """The revision that the client's last progress request must be answered with, at least."""
        self.watchers: dict[int, Watcher] = {}


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch. It is synced when it has a group in the index, and over when it is not `active`."""

    outbox: WatchersOutbox
    id: int
    key_range: KeyRange
    next_revision: int
    options: EventOptions = PLAIN
    progress_notify: bool = False
    active: bool = True
    is_quiet: bool = True
    """True if there has been no event since the last periodic progress notification."""
    group: "Group[Watcher] | None" = None
    was_synced: bool = False

    def has_all_through(self, revision: int) -> bool:
        """True if the watcher may be told that it has seen everything up to `revision`, to which the hub has
        served all that are synced. Who waits for a later one is told nothing yet."""
        return self.group is not None and self.next_revision <= revision + 1

    def wants(self, change: Change) -> bool:
        if change.revision < self.next_revision:
            return False
        return not (self.options.no_delete if change.is_delete else self.options.no_put)


class Hub:
    """All watchers of a node. Synced ones are served up to `revision`, or are being served now; up to
    `complete_revision` they have been. `answered_revision` and `compacted_revision` return what the node has
    answered, which may be a little more than what can be read."""

    def __init__(
        self,
        revision: int,
        limits: Limits,
        answered_revision: Callable[[], int],
        compacted_revision: Callable[[], int],
    ) -> None:
        self.revision = revision
        self.complete_revision = revision
        self.changed: Callable[[], None] = lambda: None
        """Called when there is something to catch up for that was not there before."""
        self.watched: Callable[[bool], None] = lambda is_watched: None
        """Called before the first stream waits for something, and after the last one that did."""
        self._limits = limits
        self._answered_revision = answered_revision
        self._compacted_revision = compacted_revision
        self._synced: RangeIndex[Watcher] = RangeIndex()
        self._synced_count = 0
        self._lagging: dict[Watcher, None] = {}
        self._alone: dict[Watcher, None] = {}
        """Lagging watchers that are served one by one, because something went wrong when they were served
        together."""
        self._asking: dict[WatchersOutbox, None] = {}
        self.is_watched = False
        """True if there is a watcher, or a stream that has asked for progress. Otherwise `revision` may be
        behind."""
        self.prev_kv_count = 0
        """Number of watchers that want to see previous values."""

    @property
    def counts(self) -> tuple[int, int]:
        """Return the numbers of synced and of lagging watchers."""
        return self._synced_count, len(self._lagging)

    # Watchers

    def add(self, watcher: Watcher) -> None:
        """Add a watcher. Its `created` reply goes into the outbox before any of its events can."""
        self._begin()
        self.prev_kv_count += watcher.options.prev_kv
        outbox = watcher.outbox
        outbox.watchers[watcher.id] = watcher
        outbox.show(self._answered_revision())
        outbox.put(control_response(ResponseHeader(revision=outbox.shown_revision), watcher.id, created=True))
        if watcher.next_revision > self.revision:
            self._sync(watcher)
        else:
            self._lagging[watcher] = None
            self.changed()

    def cancel(self, watcher: Watcher, *, compact_revision: int = 0, reason: str = "") -> None:
        """End a watch and tell its client."""
        self.remove(watcher)
        outbox = watcher.outbox
        outbox.show(self._answered_revision())
        outbox.put(
            control_response(
                ResponseHeader(revision=outbox.shown_revision),
                watcher.id,
                canceled=True,
                compact_revision=compact_revision,
                cancel_reason=reason,
            )
        )

    def remove(self, watcher: Watcher) -> None:
        """Idempotent."""
        self.prev_kv_count -= watcher.options.prev_kv and watcher.active
        watcher.active = False
        watcher.outbox.watchers.pop(watcher.id, None)
        self._unsync(watcher)
        self._lagging.pop(watcher, None)
        self._alone.pop(watcher, None)
        self._end_if_over()

    def leave(self, outbox: WatchersOutbox) -> None:
        """End a stream and all its watches."""
        self._asking.pop(outbox, None)
        for watcher in list(outbox.watchers.values()):
            self.remove(watcher)
        self._end_if_over()

    def _begin(self) -> None:
        if not self.is_watched:
            self.watched(True)
            self.is_watched = True

    def _end_if_over(self) -> None:
        if self.is_watched and not (self._synced_count or self._lagging or self._asking):
            self.is_watched = False
            self.watched(False)

    def _sync(self, watcher: Watcher) -> None:
        assert watcher.next_revision > self.revision, (watcher.next_revision, self.revision)
        watcher.group = self._synced.add(watcher.key_range, watcher)
        watcher.was_synced = True
        self._synced_count += 1

    def _unsync(self, watcher: Watcher) -> None:
        if watcher.group is not None:
            self._synced.remove(watcher.group, watcher)
            watcher.group = None
            self._synced_count -= 1

    # Events as they are applied

    def skip_to(self, revision: int) -> None:
        """Skip the events up to `revision`, which nobody has waited for."""
        assert not self.is_watched
        if self.complete_revision == self.revision:  # otherwise `publish` is not done yet
            self.revision = self.complete_revision = max(self.revision, revision)

    def publish(self, batch: Batch) -> Iterator[None]:
        """Serve the synced watchers. The iterator must be run to its end before the next one is begun."""
        assert batch.first == self.revision + 1, (batch.first, self.revision)
        self.revision = batch.last
        if batch.compacted_revision > batch.first:
            yield from self._let_lag(batch, b"", None)
        elif batch.left_out is not None:
            yield from self._let_lag(batch, *batch.left_out)
        else:
            groups: dict[Group[Watcher], list[Change]] = {}
            yield from _assign(batch.changes, self._synced, groups)
            for group, changes in groups.items():
                yield from self._deliver(list(group.members), changes, batch.last)
        self.complete_revision = batch.last
        self._answer_asking()

    def publish_singly(self, batch: Batch) -> Iterator[None]:
        """Let the watchers lag that `publish` has not served because something went wrong: each gets the
        events in its turn."""
        yield from self._let_lag(batch, b"", None)
        self.complete_revision = batch.last
        self._answer_asking()

    def _let_lag(self, batch: Batch, start: bytes, end: bytes | None) -> Iterator[None]:
        """Make the watchers lag that may want a key with start ≤ key < end: the batch lacks its events, and
        each watcher gets them, or is told that they are compacted, in its turn."""
        for group in self._synced.groups():
            if (end is not None and end <= group.start) or (group.end is not None and group.end <= start):
                continue
            for watcher in list(group.members):
                if watcher.next_revision <= batch.last:
                    self._lag(watcher, max(watcher.next_revision, batch.first))
            yield

    def _lag(self, watcher: Watcher, next_revision: int) -> None:
        self._unsync(watcher)
        watcher.next_revision = next_revision
        self._lagging[watcher] = None
        self.changed()

    # Events from the history

    def next_catch_up(self) -> "CatchUp | None":
        """Choose lagging watchers whose outbox has room, and the events to read for them."""
        chosen: list[Watcher] = []
        for watcher in self._alone or self._lagging:
            if watcher.outbox.size_bytes < self._limits.outbox_bytes:
                chosen.append(watcher)
                if self._alone or len(chosen) == self._limits.catch_up_watchers:
                    break
        if not chosen:
            return None
        first = min(watcher.next_revision for watcher in chosen)
        return CatchUp(first, self.revision, any(watcher.options.prev_kv for watcher in chosen), chosen)

    def caught_up(self, catch_up: "CatchUp", batch: Batch) -> Iterator[None]:
        """Serve the chosen watchers the events that were read. Those that have reached the others are synced
        again. Who asks for what is compacted is refused, even if it is still there; who once was synced is
        served as long as it is."""
        compacted_revision = max(batch.compacted_revision, self._compacted_revision())
        index: RangeIndex[Watcher] = RangeIndex()
        for watcher in catch_up.watchers:
            if not self._is_lagging(watcher) or watcher.next_revision > batch.last:
                continue
            oldest = batch.compacted_revision if watcher.was_synced else compacted_revision
            if watcher.next_revision < oldest:
                self.cancel(watcher, compact_revision=compacted_revision)
            else:
                index.add(watcher.key_range, watcher)
        if len(batch.changes) > self._limits.slice_watchers:
            yield  # not always: new events come meanwhile, and the watchers would never reach the others
        groups: dict[Group[Watcher], list[Change]] = {}
        yield from _assign(batch.changes, index, groups)
        stuck: set[Watcher] = set()
        for group, changes in groups.items():
            yield from self._deliver(list(group.members), changes, batch.last, stuck)
        for watcher in catch_up.watchers:
            if not self._is_lagging(watcher) or watcher in stuck:
                continue
            watcher.next_revision = max(watcher.next_revision, batch.last + 1)
            del self._lagging[watcher]
            self._alone.pop(watcher, None)
            if watcher.next_revision > self.revision:
                self._sync(watcher)
            else:  # to the end of the queue
                self._lagging[watcher] = None
        self._answer_asking()

    def catch_up_failed(self, catch_up: "CatchUp", reason: str) -> Watcher | None:
        """Note that the chosen watchers could not be served. A single one is cancelled and returned. Several
        are served one by one from now on, because the reason may lie with one of them."""
        watchers = [watcher for watcher in catch_up.watchers if self._is_lagging(watcher)]
        if len(catch_up.watchers) > 1:
            self._alone.update(dict.fromkeys(watchers))
            return None
        for watcher in watchers:
            self.cancel(watcher, reason=reason)
        return catch_up.watchers[0]

    def _is_lagging(self, watcher: Watcher) -> bool:
        return watcher in self._lagging

    # Delivery

    def _deliver(
        self, watchers: Iterable[Watcher], changes: list[Change], last: int, stuck: set[Watcher] | None = None
    ) -> Iterator[None]:
        """`stuck` takes the watchers that had no room, if they lag already."""
        shared: dict[tuple[EventOptions, int], list[bytes]] = {}
        for number, watcher in enumerate(watchers):
            if number % self._limits.slice_watchers == self._limits.slice_watchers - 1:
                yield
            if not watcher.active or (stuck is None and watcher.group is None):
                continue
            begin = watcher.next_revision if watcher.next_revision > changes[0].revision else 0
            variant = watcher.options, begin
            parts = shared.get(variant)
            if parts is None:
                parts = shared[variant] = yield from self._parts(watcher, changes)
                if not watcher.active or (stuck is None and watcher.group is None):
                    continue
            if not parts:
                continue
            if watcher.outbox.size_bytes >= self._limits.outbox_bytes or (
                watcher.options.prev_kv and any(change.with_prev is None for change in changes)
            ):
                revision = next(change.revision for change in changes if watcher.wants(change))
                if stuck is None:
                    self._lag(watcher, revision)
                else:
                    watcher.next_revision = revision
                    stuck.add(watcher)
                continue
            self._send(watcher, parts, last)

    def _parts(self, watcher: Watcher, changes: Iterable[Change]) -> Generator[None, None, list[bytes]]:
        """Return the events that the watcher wants, one blob for each message."""
        parts: list[bytes] = []
        part: list[bytes] = []
        size_bytes = 0
        for number, change in enumerate(changes, 1):
            if number % CHANGES_PER_TURN == 0:
                yield
            if not watcher.wants(change):
                continue
            event = event_field(change.with_prev or change.event if watcher.options.prev_kv else change.event)
            if part and watcher.options.fragment and size_bytes + len(event) > self._limits.fragment_bytes:
                parts.append(b"".join(part))
                part, size_bytes = [], 0
            part.append(event)
            size_bytes += len(event)
        if part:
            parts.append(b"".join(part))
        return parts

    def _send(self, watcher: Watcher, parts: Sequence[bytes], last: int) -> None:
        outbox = watcher.outbox
        outbox.show(last)
        for number, part in enumerate(parts, 1):
            more = number < len(parts)
            outbox.put(events_response(outbox.shown_revision, watcher.id, part, more=more))
        watcher.next_revision = last + 1
        watcher.is_quiet = False

    # Progress

    def ask_progress(self, outbox: WatchersOutbox, revision: int = 0) -> None:
        """Answer a stream's request at once, or when all its watchers have been shown all that there is now,
        up to `revision` at least."""
        self._begin()
        outbox.asked_progress = max(self._answered_revision(), outbox.shown_revision, revision)
        self._asking[outbox] = None
        self._answer_asking()

    def notify_progress(self, outbox: WatchersOutbox) -> None:
        """Notify each watcher that asked for periodic progress and has seen no event since the last time."""
        for watcher in outbox.watchers.values():
            if watcher.progress_notify and watcher.has_all_through(self.complete_revision):
                if watcher.is_quiet and self.complete_revision >= outbox.shown_revision:
                    outbox.shown_revision = self.complete_revision
                    outbox.put(control_response(ResponseHeader(revision=self.complete_revision), watcher.id))
                watcher.is_quiet = True

    def _answer_asking(self) -> None:
        for outbox in list(self._asking):
            assert outbox.asked_progress is not None
            if self.complete_revision < max(outbox.asked_progress, outbox.shown_revision):
                continue
            if self.complete_revision < self.revision:
                return  # in the midst of `publish`
            if not all(it.has_all_through(self.complete_revision) for it in outbox.watchers.values()):
                continue
            del self._asking[outbox]
            outbox.asked_progress = None
            outbox.shown_revision = self.complete_revision
            outbox.put(control_response(ResponseHeader(revision=self.complete_revision), INVALID_WATCH_ID))
        self._end_if_over()


def _assign(
    changes: Sequence[Change], index: RangeIndex[Watcher], groups: dict[Group[Watcher], list[Change]]
) -> Iterator[None]:
    """Note for each group of the index the changes that it holds."""
    only = index.only()  # as when one client reads the whole history
    for first in range(0, len(changes), CHANGES_PER_TURN):
        if first:
            yield
        some = changes[first : first + CHANGES_PER_TURN]
        if only is not None:
            if held := [change for change in some if only.holds(change.key)]:
                groups.setdefault(only, []).extend(held)
            continue
        for change in some:
            for group in index.matching(change.key):
                groups.setdefault(group, []).append(change)


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Events to read from the history, and the watchers that wait for them."""

    first: int
    last: int
    wants_prev: bool
    watchers: Sequence[Watcher]

    @property
    def only(self) -> Wanted | None:
        """The changes that they want, if they watch the same keys."""
        (keys, *others) = {watcher.key_range for watcher in self.watchers}
        return (
            None
            if others
            else Wanted(*keys, deletes=all(watcher.options.no_put for watcher in self.watchers))
        )
