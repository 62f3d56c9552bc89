"""A feed: one range that the proxy watches at a node, and the client watches that share it.

Every watch has a `next_revision`: it has been sent all events in its range below that, and none from there
on. Delivery depends only on this number, so no event is lost, duplicated or reordered, whichever node or path
the events come from. This module does no I/O and has no clock.
"""

from collections import deque
from collections.abc import Sequence
from typing import Protocol

import trio

from proxyd import config
from proxyd.watch.events import EventBatch
from raftd.serving.frontend.watch_rules import PLAIN, EventOptions
from raftd.shared.budgets import CACHE_BYTES
from raftd.shared.pb.rpc_pb2 import WatchResponse

KeyRange = tuple[bytes, bytes]
"""etcd's key and range_end, with an empty key replaced by the lowest one."""


class Sink(Protocol):
    """A client's stream, as seen by its watches."""

    @property
    def has_capacity(self) -> bool:
        """True if the stream can accept events now."""

    def has_capacity_for(self, size_bytes: int) -> bool:
        """True if the stream can accept events of this size without becoming full."""

    def put_events(self, watch: ClientWatch, encoded: Sequence[bytes], last: int) -> None:
        """Queue this watch's events, which cover the revisions up to `last`."""

    def put_to_all(self, watches: Sequence[ClientWatch], encoded: Sequence[bytes], last: int) -> None:
        """Queue the same events, up to revision `last`, for several watches, with one message each."""

    def on_paused(self, watch: ClientWatch) -> None:
        """Called when the sink was too full for the watch's next events. The watch has left its feed, and the
        sink must reattach it later."""

    def on_compacted(self, watch: ClientWatch, compact_revision: int) -> None:
        """Cancel a watch because events that it has not received are compacted."""

    def on_failed(self, watch: ClientWatch, error: Exception) -> None:
        """Cancel a watch because of an error. It has already left its feed."""


class ClientWatch:
    """One watch of one client. `feed` is set while it is on a feed; `scope` cancels its catch-up."""

    def __init__(
        self,
        sink: Sink,
        watch_id: int,
        key_range: KeyRange,
        next_revision: int,
        options: EventOptions = PLAIN,
        progress_notify: bool = False,
    ) -> None:
        self.sink = sink
        self.id = watch_id
        self.encoded_id = WatchResponse(watch_id=watch_id).SerializeToString()
        self.key_range = key_range
        self.start_revision = self.next_revision = next_revision
        self.options = options
        self.progress_notify = progress_notify
        self.is_plain = options == PLAIN
        self.wants_large_read = False
        """True if the client expects its first events in one large response, as etcd's Go client does."""
        self.is_quiet = True
        """True if there has been no event since the last periodic progress notification."""
        self.feed: Feed | None = None
        self.scope: trio.CancelScope | None = None

    @property
    def position(self) -> int:
        """The first revision whose events it has not been sent, counting its feed's progress."""
        return max(self.next_revision, 0 if self.feed is None else self.feed.next_revision)

    @property
    def is_confirmed(self) -> bool:
        """True if the upstream node's progress responses cover this watch."""
        return self.feed is not None and self.feed.is_confirmed

    def deliver(self, batch: EventBatch) -> bool:
        """Send the events that the watch has not received yet. Return False, without any change, if the
        client's outbox is full."""
        if batch.last < self.next_revision:
            return True
        encoded = batch.encoded(self.next_revision, self.options)
        if encoded:
            if not self.sink.has_capacity:
                return False
            self.is_quiet = False
            self.sink.put_events(self, encoded, batch.last)
        self.next_revision = batch.last + 1
        return True


class CacheSize:
    """The total size of the events that all feeds have cached."""

    def __init__(self) -> None:
        self.size_bytes = 0


class Feed:
    """One shared range. The watches in `members` have been sent all events below the feed's `next_revision`,
    or below their own `next_revision` if that is higher.

    `_cached_batches` has all events with first_cached ≤ revision < next_revision, so a watch that starts
    slightly in the past needs no catch-up. `pending_catch_ups` counts the catch-ups that will join this feed.
    """

    def __init__(
        self, key_range: KeyRange, next_revision: int, total_cache_size: CacheSize, *, prev_kv: bool
    ) -> None:
        self.key_range = key_range
        self.next_revision = next_revision
        self.first_cached = next_revision
        self.prev_kv = prev_kv
        self.upstream_id = 0
        """The feed's watch id on the upstream stream; 0 while there is none."""
        self.is_confirmed = False
        """True once the node has confirmed the feed's watch; from then on, its progress responses cover this
        feed."""
        self.lost_nodes: set[str] = set()
        """The addresses of consecutive nodes that were lost before they had served this feed, or a catch-up
        for it."""
        self.is_served = False
        """True once the current node has served the feed."""
        self.members: dict[ClientWatch, None] = {}
        self.pending_catch_ups = 0
        self._failure: Exception | None = None
        self._cached_batches: deque[EventBatch] = deque()
        self._cached_bytes = 0
        self._total_cache_size = total_cache_size

    @property
    def is_wanted(self) -> bool:
        return bool(self.members) or self.pending_catch_ups > 0

    @property
    def is_blamed(self) -> bool:
        """True if the feed is suspected of crashing nodes, and must not be sent to another."""
        return len(self.lost_nodes) >= config.WATCH_LOST_NODES_MAX

    def on_served(self) -> None:
        """Record that the current node has served the feed."""
        self.is_served = True
        self.lost_nodes.clear()

    def join(self, watch: ClientWatch) -> None:
        """Add a watch that needs nothing older than the cached events. It may be paused at once, or
        cancelled if the feed has failed while the watch was catching up."""
        if self._failure is not None:
            watch.sink.on_failed(watch, self._failure)
            return
        assert watch.next_revision >= self.first_cached, (watch.next_revision, self.first_cached)
        for batch in self._cached_batches:
            if not watch.deliver(batch):
                watch.sink.on_paused(watch)
                return
        self.members[watch] = None
        watch.feed = self

    def leave(self, watch: ClientWatch) -> None:
        del self.members[watch]
        watch.feed = None
        watch.next_revision = max(watch.next_revision, self.next_revision)

    def deliver(self, received_batch: EventBatch) -> None:
        """Deliver events from a node, skipping duplicates.

        A watch whose client's outbox is full leaves the feed, so that it delays no other watch, and catches
        up later. `leave` advances a watch to the feed's `next_revision`, so the feed's `next_revision` must
        advance only after the delivery. Otherwise such a watch would skip the batch that it could not take.
        """
        batch = received_batch.since(self.next_revision)
        if batch is None:
            return
        for watch in self._deliver_together(batch):
            if watch.feed is not self:
                continue
            try:
                has_capacity = watch.deliver(batch)
            except Exception as error:
                self.leave(watch)
                watch.sink.on_failed(watch, error)
                continue
            if not has_capacity:
                self.leave(watch)
                watch.sink.on_paused(watch)
        batch.forget_encoded()
        self.next_revision = batch.last + 1
        self._add_to_cache(batch)

    def _deliver_together(self, batch: EventBatch) -> list[ClientWatch]:
        """Deliver a batch to the plain watches, one stream at a time, where it fits. Return the remaining
        watches."""
        others: list[ClientWatch] = []
        by_sink: dict[Sink, list[ClientWatch]] = {}
        for watch in self.members:
            if watch.is_plain and watch.next_revision <= batch.first:
                by_sink.setdefault(watch.sink, []).append(watch)
            else:
                others.append(watch)
        for sink, watches in by_sink.items():
            encoded = batch.encoded(batch.first, PLAIN)
            if not sink.has_capacity_for(sum(map(len, encoded)) * len(watches)):
                others += watches
                continue
            sink.put_to_all(watches, encoded, batch.last)
            for watch in watches:
                watch.is_quiet = False
                watch.next_revision = batch.last + 1
        return others

    def on_progress(self, revision: int) -> None:
        """Record that all events up to this revision have been received."""
        self.next_revision = max(self.next_revision, revision + 1)

    def start_prev_kv(self) -> None:
        """Include previous values from now on. The cached events lack them, so drop the cache."""
        self.prev_kv = True
        self.drop_cache()

    def on_compacted(self, compact_revision: int) -> None:
        """Handle a compaction of the feed's next events. Watches that are already past it continue."""
        for watch in list(self.members):
            if max(watch.next_revision, self.next_revision) < compact_revision:
                self.leave(watch)
                watch.sink.on_compacted(watch, compact_revision)
        self.next_revision = max(self.next_revision, compact_revision)
        self.drop_cache()

    def on_failed(self, error: Exception) -> None:
        """Cancel all members, and all watches that join later, because of an error with this range."""
        self._failure = error
        for watch in list(self.members):
            self.leave(watch)
            watch.sink.on_failed(watch, error)

    def drop_cache(self) -> None:
        self._cached_batches.clear()
        self._total_cache_size.size_bytes -= self._cached_bytes
        self._cached_bytes = 0
        self.first_cached = self.next_revision

    def _add_to_cache(self, batch: EventBatch) -> None:
        self._cached_batches.append(batch)
        self._cached_bytes += batch.size_bytes
        self._total_cache_size.size_bytes += batch.size_bytes
        if self._total_cache_size.size_bytes > CACHE_BYTES:
            self.drop_cache()
        while (
            len(self._cached_batches) > config.WATCH_CACHE_BATCHES
            or self._cached_bytes > config.WATCH_CACHE_BYTES
        ):
            dropped = self._cached_batches.popleft()
            self._cached_bytes -= dropped.size_bytes
            self._total_cache_size.size_bytes -= dropped.size_bytes
            self.first_cached = dropped.last + 1
