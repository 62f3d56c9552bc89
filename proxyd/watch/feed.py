"""One range that is watched at a node, and the clients' watches that have reached it.

Every watch has a `next_revision`: it has been shown all events of its range below that, and none from there
on. Delivery depends on this number alone, so nothing is lost, doubled or out of order, whichever node the
events come from and in whichever way (hazards 40, 41). This module does no I/O and has no clock.
"""

from collections import deque
from collections.abc import Sequence
from typing import Protocol

import trio

from proxyd import config
from proxyd.watch.events import EventBatch
from raftd.shared.frontend.watch_rules import PLAIN, EventOptions
from raftd.shared.pb.rpc_pb2 import WatchResponse

KeyRange = tuple[bytes, bytes]
"""etcd's key and range_end; an empty key has become the least one."""


class Sink(Protocol):
    """A client's stream as its watches see it."""

    @property
    def has_room(self) -> bool:
        """True if the stream takes events now."""

    def has_room_for(self, size_bytes: int) -> bool:
        """True if the stream takes events of that size now, and is not full then."""

    def put_events(self, watch: "ClientWatch", encoded: Sequence[bytes], last: int) -> None:
        """Take the events of revisions up to `last` that are for this watch."""

    def put_to_all(self, watches: Sequence["ClientWatch"], encoded: Sequence[bytes], last: int) -> None:
        """Take the events of revisions up to `last` for several watches, one message for each."""

    def paused(self, watch: "ClientWatch") -> None:
        """Note that there was no room for the watch's next events. It has left its feed; the sink attaches it
        again."""

    def compacted(self, watch: "ClientWatch", compact_revision: int) -> None:
        """End a watch, because events that it has not seen are compacted."""

    def failed(self, watch: "ClientWatch", error: Exception) -> None:
        """End a watch, because something went wrong. It has left its feed."""


class ClientWatch:
    """One watch of one client. `feed` is set while it is on a feed; `scope` ends its catch-up."""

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
        self.next_revision = next_revision
        self.options = options
        self.progress_notify = progress_notify
        self.is_plain = options == PLAIN
        self.is_quiet = True
        """True if there has been no event since the last periodic progress notification."""
        self.feed: Feed | None = None
        self.scope: trio.CancelScope | None = None

    @property
    def is_confirmed(self) -> bool:
        """True if what the feeds' node says of its progress includes this watch."""
        return self.feed is not None and self.feed.confirmed

    def deliver(self, batch: EventBatch) -> bool:
        """Show the events that the watch has not seen. Return False if the client has no room; then nothing
        has changed."""
        if batch.last < self.next_revision:
            return True
        encoded = batch.encoded(self.next_revision, self.options)
        if encoded:
            if not self.sink.has_room:
                return False
            self.is_quiet = False
            self.sink.put_events(self, encoded, batch.last)
        self.next_revision = batch.last + 1
        return True


class Kept:
    """Counts the bytes of the events that all feeds keep."""

    def __init__(self) -> None:
        self.size_bytes = 0


class Feed:
    """`members` have been shown everything below `next_revision`, or below their own if that is higher.

    `_recent` holds all events with first_kept ≤ revision < next_revision, so that a watch which comes a
    little late needs nothing else. `expected` counts the catch-ups that will end here.
    """

    def __init__(self, key_range: KeyRange, next_revision: int, kept: Kept, *, prev_kv: bool) -> None:
        self.key_range = key_range
        self.next_revision = next_revision
        self.first_kept = next_revision
        self.prev_kv = prev_kv
        self.upstream_id = 0
        """The feed's number on the stream to the node that serves it now; 0 while there is none."""
        self.confirmed = False
        """True if the node has said that it watches the feed; from then on its progress includes this
        feed."""
        self.lost_nodes: set[str] = set()
        """Addresses of nodes that were lost, one after the other, before they had shown that they serve the
        feed, or the past of one of its watches."""
        self.is_served = False
        """True if the present node has shown that."""
        self.members: dict[ClientWatch, None] = {}
        self.expected = 0
        self._recent: deque[EventBatch] = deque()
        self._recent_bytes = 0
        self._kept = kept

    @property
    def is_wanted(self) -> bool:
        return bool(self.members) or self.expected > 0

    @property
    def is_blamed(self) -> bool:
        """True if the next node is not to be asked: it may be lost, too."""
        return len(self.lost_nodes) >= config.WATCH_LOST_NODES_MAX

    def served(self) -> None:
        """Note that the present node serves the feed."""
        self.is_served = True
        self.lost_nodes.clear()

    def join(self, watch: ClientWatch) -> None:
        """Take in a watch that needs nothing older than the events that are kept. It may be paused at
        once."""
        assert watch.next_revision >= self.first_kept, (watch.next_revision, self.first_kept)
        for batch in self._recent:
            if not watch.deliver(batch):
                watch.sink.paused(watch)
                return
        self.members[watch] = None
        watch.feed = self

    def leave(self, watch: ClientWatch) -> None:
        del self.members[watch]
        watch.feed = None
        watch.next_revision = max(watch.next_revision, self.next_revision)

    def take(self, answer: EventBatch) -> None:
        """Take events from a node; known ones are ignored."""
        batch = answer.since(self.next_revision)
        if batch is None:
            return
        for watch in self._deliver_together(batch):
            if watch.feed is not self:
                continue
            try:
                has_room = watch.deliver(batch)
            except Exception as error:
                self.leave(watch)
                watch.sink.failed(watch, error)
                continue
            if not has_room:
                self.leave(watch)
                watch.sink.paused(watch)
        batch.forget_encoded()
        self.next_revision = batch.last + 1
        self._keep(batch)

    def _deliver_together(self, batch: EventBatch) -> list[ClientWatch]:
        """Deliver a batch to the plain watches, all of a stream at once if it has room; return the others."""
        others: list[ClientWatch] = []
        by_sink: dict[Sink, list[ClientWatch]] = {}
        for watch in self.members:
            if watch.is_plain and watch.next_revision <= batch.first:
                by_sink.setdefault(watch.sink, []).append(watch)
            else:
                others.append(watch)
        for sink, watches in by_sink.items():
            encoded = batch.encoded(batch.first, PLAIN)
            if not sink.has_room_for(sum(map(len, encoded)) * len(watches)):
                others += watches
                continue
            sink.put_to_all(watches, encoded, batch.last)
            for watch in watches:
                watch.is_quiet = False
                watch.next_revision = batch.last + 1
        return others

    def reached(self, revision: int) -> None:
        """Note that there is no event up to this revision that was not taken."""
        self.next_revision = max(self.next_revision, revision + 1)

    def start_prev_kv(self) -> None:
        """Have previous values from now on. Kept events have none, and cannot serve watches that want
        them."""
        self.prev_kv = True
        self.drop_kept()

    def compacted(self, compact_revision: int) -> None:
        """Note that the next events are compacted. Members that have seen more, or asked for less, go on."""
        for watch in list(self.members):
            if max(watch.next_revision, self.next_revision) < compact_revision:
                self.leave(watch)
                watch.sink.compacted(watch, compact_revision)
        self.next_revision = max(self.next_revision, compact_revision)
        self.drop_kept()

    def failed(self, error: Exception) -> None:
        """End all members, because something went wrong with the events of this range."""
        for watch in list(self.members):
            self.leave(watch)
            watch.sink.failed(watch, error)

    def drop_kept(self) -> None:
        self._recent.clear()
        self._kept.size_bytes -= self._recent_bytes
        self._recent_bytes = 0
        self.first_kept = self.next_revision

    def _keep(self, batch: EventBatch) -> None:
        self._recent.append(batch)
        self._recent_bytes += batch.size_bytes
        self._kept.size_bytes += batch.size_bytes
        if self._kept.size_bytes > config.WATCH_ALL_KEPT_BYTES:
            self.drop_kept()
        while len(self._recent) > config.WATCH_KEPT_BATCHES or self._recent_bytes > config.WATCH_KEPT_BYTES:
            dropped = self._recent.popleft()
            self._recent_bytes -= dropped.size_bytes
            self._kept.size_bytes -= dropped.size_bytes
            self.first_kept = dropped.last + 1
