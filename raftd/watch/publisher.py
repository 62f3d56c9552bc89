"""Feeds events to the hub.

One task publishes the events of newly applied entries to the synced watchers. Another serves the lagging
watchers from the history, at their own pace, and never delays the first.

Events are published before they are flushed, because their entry is already committed. Recent events come
from the event buffer and older ones from the tables, and the two sources must leave no gap.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final, Protocol

import trio

from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.mvcc.events import EventFilter
from raftd.kv.schema.tables import Reader
from raftd.node.applier import Applier
from raftd.node.apply_progress import ApplyProgress
from raftd.shared import limits
from raftd.shared.bulk import no_full_collections
from raftd.shared.errors import unexpected
from raftd.shared.tasks.containment import start_supervised
from raftd.store import FATAL_STORE_ERRORS, is_fatal_store_error
from raftd.watch.event_buffer import (
    HUGE_BATCH_CHANGES,
    EventBuffer,
    RevisionTooLarge,
    log_failure,
    read_batch,
)
from raftd.watch.hub import CHANGES_PER_TURN, CatchUp, EventBatch, Hub, Limits
from raftd.watch.range_index import KeyRange

WATCH_SLICE_WATCHERS: Final = 200
"""Deliveries between two yields to the event loop: about a millisecond."""
WATCH_CATCH_UP_WATCHERS: Final = 512

_ReadEvents = Callable[[int, int, bool], Awaitable[EventBatch]]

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
    applier: Applier

    @property
    def revision(self) -> int: ...

    def follow(self, on_applied: Callable[[Entry, Applied], None]) -> None: ...


class Publisher:
    def __init__(self, node: WatchedNode) -> None:
        self.hub = Hub(
            revision=node.tables.applied_revision,
            limits=LIMITS,
            answered_revision=lambda: node.revision,
            compacted_revision=lambda: node.tables.compacted_revision,
        )
        self.hub.on_watched = self._on_watched
        self.hub.on_lagging = self.wake_catch_up
        self._node = node
        self._buffer = EventBuffer(self.hub)
        node.applier.before_compaction.append(self._buffer.keep_before)
        node.applier.after_apply.append(self._buffer.add)
        node.follow(self._on_applied)
        self._has_new_events = trio.Event()
        """Set when there are events to publish."""
        self._has_lagging_watchers = trio.Event()

    def wake_catch_up(self) -> None:
        """Wake the catch-up task: a watcher has started lagging, or a lagging watcher's outbox has capacity
        again."""
        self._has_lagging_watchers.set()

    def _on_watched(self, is_watched: bool) -> None:
        self._node.is_watched = is_watched
        if is_watched:
            self.hub.skip_to(self._node.tables.applied_revision)

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        if self.hub.is_watched and applied.revision > self.hub.revision:
            self._has_new_events.set()

    async def run(self) -> None:
        """Run until cancelled. Store errors propagate and stop the node."""
        async with trio.open_nursery() as nursery:
            # The two tasks are supervised separately: if a failure of one cancelled the other in the middle
            # of a delivery, watchers would miss events.
            start_supervised(nursery, self._publish, self._catch_up, is_fatal=is_fatal_store_error)

    async def _publish(self) -> None:
        hub, tables = self.hub, self._node.tables
        limiter = trio.CapacityLimiter(1)
        if hub.complete_revision < hub.revision:  # this task has failed in the middle of a delivery
            await _in_slices(hub.on_publish_failed(EventBatch(hub.complete_revision + 1, hub.revision, ())))
        while True:
            first, last = hub.revision + 1, tables.applied_revision
            if first > last or not hub.is_watched:
                await self._has_new_events.wait()
                self._has_new_events = trio.Event()
                continue
            with ExitStack() as batch_context:
                await self._publish_from(first, last, partial(self._read, limiter, batch_context))

    async def _publish_from(self, first: int, last: int, read: _ReadEvents) -> None:
        """Publish the next batch of events, which begins at `first` and ends at `last` or earlier.

        An error in reading or delivering it must neither lose events nor stop all watches. So the hub moves
        on regardless, and the watchers that were not served start lagging. The history then serves them, one
        by one if that fails too, and only a watch that fails alone is cancelled.
        """
        hub = self.hub
        try:
            batch = await self._next_events(first, last, read)
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:
            log_failure(SERVED_FROM_HISTORY, error)
            batch = EventBatch(first, last, (), left_out=(b"", None))
        if hub.revision < first:  # else all watchers have left meanwhile, and the new ones start later
            try:
                await _in_slices(hub.publish(batch))
            except Exception as error:
                log_failure(SERVED_FROM_HISTORY, error)
                await _in_slices(hub.on_publish_failed(batch))
        await _free_if_huge(batch)

    async def _next_events(self, first: int, last: int, read: _ReadEvents) -> EventBatch:
        """Return the events from revision `first` on, from memory or from the tables."""
        batch = self._buffer.take(first, last)
        if batch is None:
            last = self._buffer.gap_end(first, last)
            batch = await read(first, last, self.hub.prev_kv_count > 0)
            if batch.compacted_revision > first:
                batch = self._buffer.take_kept(first) or batch
        return batch

    async def _catch_up(self) -> None:
        hub = self.hub
        limiter = trio.CapacityLimiter(1)
        self.wake_catch_up()  # after a failure, watchers may be waiting
        while True:
            await self._has_lagging_watchers.wait()
            self._has_lagging_watchers = trio.Event()
            while (catch_up := hub.next_catch_up()) is not None:
                try:
                    await self._serve_from_history(catch_up, limiter)
                except FATAL_STORE_ERRORS:
                    raise
                except RevisionTooLarge as error:
                    hub.on_catch_up_failed(catch_up, str(error))
                except Exception as error:
                    first = catch_up.first
                    cancelled = hub.on_catch_up_failed(catch_up, unexpected(error).text)
                    log_failure(
                        f"{len(catch_up.watchers)} watches are served one by one"
                        if cancelled is None
                        else f"the watch of {cancelled.key_range} from revision {first} is cancelled",
                        error,
                    )
                # Yield only after the read. Events that were published during a yield before it would keep
                # the watchers from ever catching up.
                await trio.lowlevel.checkpoint()

    async def _serve_from_history(self, catch_up: CatchUp, limiter: trio.CapacityLimiter) -> None:
        with ExitStack() as batch_context:
            is_large = catch_up.watchers[0].wants_large_read
            ranges = {watcher.key_range for watcher in catch_up.watchers}
            batch = await self._read(
                limiter,
                batch_context,
                catch_up.first,
                catch_up.last,
                catch_up.wants_prev,
                catch_up.only,
                is_large=is_large,
                ranges=ranges,
            )
            await _in_slices(self.hub.deliver_history(catch_up, batch))
            await _free_if_huge(batch)

    async def _read(
        self,
        limiter: trio.CapacityLimiter,
        batch_context: ExitStack,
        first: int,
        last: int,
        wants_prev: bool,
        only: EventFilter | None = None,
        *,
        is_large: bool = False,
        ranges: Collection[KeyRange] = (),
    ) -> EventBatch:
        """Read events from the tables, from `first` up to `last` or the size limit. Changes that do not match
        `only` may be omitted. For `is_large` and `ranges`, see `read_batch`.

        A huge batch suspends full garbage collections until `batch_context` is closed. Smaller batches must
        not suspend them, because busy watches always have a batch in progress.
        """
        on_huge = partial(batch_context.enter_context, no_full_collections)

        def read(reader: Reader) -> EventBatch:
            return read_batch(
                reader, first, last, wants_prev, only, is_large=is_large, ranges=ranges, on_huge=on_huge
            )

        return await self._node.applier.read(read, limiter)


async def _free_if_huge(batch: EventBatch) -> None:
    """Free the events of a huge batch in slices."""
    changes = batch.changes
    if len(changes) > HUGE_BATCH_CHANGES and isinstance(changes, list):
        while changes:
            del changes[-CHANGES_PER_TURN:]
            await trio.lowlevel.checkpoint()


async def _in_slices(work: Iterator[None]) -> None:
    for _ in work:
        await trio.lowlevel.checkpoint()
