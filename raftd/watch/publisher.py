"""Feeds events to the hub.

One task publishes the events of newly applied entries to the synced watchers. Another serves the lagging
watchers from the history, at their own pace, and never delays the first.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Protocol

import trio

from raftd import config
from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.mvcc.events import EventFilter
from raftd.node.apply_progress import ApplyProgress
from raftd.shared import limits
from raftd.shared.bulk import no_full_collections
from raftd.shared.errors import unexpected
from raftd.shared.tasks.containment import start_supervised
from raftd.store import FATAL_STORE_ERRORS, Store, WriteTransaction, is_fatal_store_error
from raftd.watch.event_buffer import EventBuffer, from_revision, log_failure, read_batch
from raftd.watch.hub import CHANGES_PER_TURN, CatchUp, EventBatch, Hub, Limits

WATCH_SLICE_WATCHERS: Final = 200
"""Deliveries between two yields to the event loop: about a millisecond."""
WATCH_CATCH_UP_WATCHERS: Final = 512
LARGE_BATCH_CHANGES: Final = 100_000
"""Only a single revision, such as a large deletion, makes a larger batch."""

SERVED_FROM_HISTORY = "each watch reads these events from the history"

LIMITS = Limits(
    fragment_bytes=limits.WATCH_FRAGMENT_BYTES,
    slice_watchers=WATCH_SLICE_WATCHERS,
    catch_up_watchers=WATCH_CATCH_UP_WATCHERS,
)


class WatchedNode(Protocol):
    """The parts of a node that the publisher uses."""

    tables: ApplyProgress
    is_watched: bool
    before_apply: list[Callable[[WriteTransaction, Entry], None]]
    after_apply: list[Callable[[WriteTransaction, Applied], None]]
    applied: list[Callable[[Entry, Applied], None]]

    @property
    def revision(self) -> int: ...

    def await_flush(self, revision: int) -> None: ...


class Publisher:
    def __init__(self, node: WatchedNode, store: Store) -> None:
        self.hub = Hub(
            node.tables.applied_revision,
            LIMITS,
            lambda: node.revision,
            lambda: node.tables.compacted_revision,
        )
        self.hub.watched = self._watched
        self.hub.changed = self.wake_catch_up
        self._node = node
        self._store = store
        self._applied = EventBuffer(self.hub)
        node.before_apply.append(self._applied.keep_before)
        node.after_apply.append(self._applied.add)
        node.applied.append(self._entry_applied)
        self._arrived = trio.Event()
        """Set when there are events to publish."""
        self._lagging = trio.Event()
        self._recent: deque[EventBatch] = deque()
        """Published events that may not be flushed yet, for watchers that lag only slightly. Bounded by the
        limits on unflushed entries."""

    def wake_catch_up(self) -> None:
        """Wake the catch-up task: a watcher has started lagging, or a lagging watcher's outbox has capacity
        again."""
        self._lagging.set()

    def _watched(self, is_watched: bool) -> None:
        self._node.is_watched = is_watched
        if is_watched:
            self.hub.skip_to(self._node.tables.applied_revision)

    def _entry_applied(self, entry: Entry, applied: Applied) -> None:
        if self.hub.is_watched and applied.revision > self.hub.revision:
            self._arrived.set()

    async def run(self) -> None:
        """Run until cancelled. Store errors propagate and stop the node."""
        async with trio.open_nursery() as nursery:
            # Separately, because a delivery that is cancelled halfway would leave watchers without events.
            start_supervised(nursery, self._publish, self._catch_up, is_fatal=is_fatal_store_error)

    async def _publish(self) -> None:
        hub, tables = self.hub, self._node.tables
        limiter = trio.CapacityLimiter(1)
        while True:
            first, last = hub.revision + 1, tables.applied_revision
            if first > last or not hub.is_watched:
                await self._arrived.wait()
                self._arrived = trio.Event()
                continue
            with no_full_collections:
                await self._publish_from(first, last, limiter)

    async def _publish_from(self, first: int, last: int, limiter: trio.CapacityLimiter) -> None:
        hub = self.hub
        try:
            batch = await self._next_events(first, last, limiter)
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:
            log_failure(SERVED_FROM_HISTORY, error)
            batch = EventBatch(first, last, (), left_out=(b"", None))
        if hub.revision < first:  # else all watchers have left meanwhile, and the new ones start later
            try:
                self._cache_recent(batch)
                await _in_slices(hub.publish(batch))
            except Exception as error:
                log_failure(SERVED_FROM_HISTORY, error)
                await _in_slices(hub.publish_failed(batch))
        await _free_if_large(batch)

    async def _next_events(self, first: int, last: int, limiter: trio.CapacityLimiter) -> EventBatch:
        """Return the events from revision `first` on, from memory or from the tables."""
        batch = self._applied.take(first, last)
        if batch is None:
            last = self._applied.gap_end(first, last)
            batch = await self._read(first, last, self.hub.prev_kv_count > 0, limiter)
            if batch.compacted_revision > first:
                batch = self._applied.kept(first) or batch
        return batch

    def _cache_recent(self, batch: EventBatch) -> None:
        _, lagging = self.hub.counts
        if not lagging or len(batch.changes) > LARGE_BATCH_CHANGES:
            self._recent.clear()
            return
        self._recent.append(batch)
        while self._recent and self._recent[0].last <= self._node.tables.flushed_revision:
            self._recent.popleft()

    async def _catch_up(self) -> None:
        hub = self.hub
        limiter = trio.CapacityLimiter(1)
        while True:
            await self._lagging.wait()
            self._lagging = trio.Event()
            while (wanted := hub.next_catch_up()) is not None:
                try:
                    await self._serve_from_history(wanted, limiter)
                except FATAL_STORE_ERRORS:
                    raise
                except Exception as error:
                    cancelled = hub.catch_up_failed(wanted, unexpected(error).text)
                    log_failure(
                        f"{len(wanted.watchers)} watches are served one by one"
                        if cancelled is None
                        else f"the watch of {cancelled.key_range} from revision {wanted.first} is cancelled",
                        error,
                    )

    async def _serve_from_history(self, wanted: CatchUp, limiter: trio.CapacityLimiter) -> None:
        with no_full_collections:
            batch = self._recent_from(wanted.first, wanted.wants_prev)
            if batch is None:
                is_large = wanted.watchers[0].wants_large_read
                batch = await self._read(
                    wanted.first, wanted.last, wanted.wants_prev, limiter, wanted.only, is_large=is_large
                )
            await _in_slices(self.hub.caught_up(wanted, batch))
            await _free_if_large(batch)

    def _recent_from(self, first: int, wants_prev: bool) -> EventBatch | None:
        """Return all events from `first` on, if they are in memory."""
        recent = [batch for batch in self._recent if batch.last >= first]
        if (
            not recent
            or recent[0].first > first
            or any(it.compacted_revision >= 0 or it.left_out for it in recent)
        ):
            return None
        batch = from_revision(first, recent)
        return None if wants_prev and any(it.with_prev is None for it in batch.changes) else batch

    async def _read(
        self,
        first: int,
        last: int,
        wants_prev: bool,
        limiter: trio.CapacityLimiter,
        only: EventFilter | None = None,
        *,
        is_large: bool = False,
    ) -> EventBatch:
        """Read events from the tables, from `first` up to `last` or the flushed revision. Changes that do not
        match `only` may be omitted. For `is_large`, see `read_batch`."""
        tables = self._node.tables
        needed = max(first, min(last, first + config.WATCH_FIRST_READ_REVISIONS - 1)) if is_large else first
        while (flushed := tables.flushed_revision) < needed:
            changed = tables.revision_flushed
            self._node.await_flush(needed)
            await changed.wait()

        def read() -> EventBatch:
            with self._store.read() as reader:
                return read_batch(reader, first, min(last, flushed), wants_prev, only, is_large=is_large)

        return await trio.to_thread.run_sync(read, limiter=limiter)


async def _free_if_large(batch: EventBatch) -> None:
    """Free the events of a large batch in slices. No such batch is cached."""
    changes = batch.changes
    if len(changes) > LARGE_BATCH_CHANGES and isinstance(changes, list):
        while changes:
            del changes[-CHANGES_PER_TURN:]
            await trio.lowlevel.checkpoint()


async def _in_slices(work: Iterator[None]) -> None:
    for _ in work:
        await trio.lowlevel.checkpoint()
