"""Catches one watch up from the history, on a separate stream to a node, until it reaches the events that its
feed has cached.

Progress responses show how far the watch has got when there are no events. They apply to a whole stream,
which is why the watch needs a stream of its own.
"""

import random
from collections.abc import Callable

import trio

from proxyd import config
from proxyd.cluster.node_link import redial_pause_s
from proxyd.cluster.permanent_errors import is_permanent
from proxyd.watch.events import Fragments, is_whole
from proxyd.watch.feed import ClientWatch, Feed
from proxyd.watch.shared_watches import SharedWatches
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID, refusal_of
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import POLL_S
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftd.shared.transport.stream import MessageStream


async def catch_up(
    shared_watches: SharedWatches,
    watch: ClientWatch,
    feed: Feed,
    stream_limit: trio.CapacityLimiter,
    *,
    verify_first: bool = False,
) -> None:
    """Run until the watch has joined the feed, is paused or has ended. Survives the loss of nodes. With
    `verify_first`, a node must accept the watch before it may join."""
    try:
        async with stream_limit, shared_watches.catch_up_limit:
            await trio.lowlevel.checkpoint_if_cancelled()  # the watch may have ended since its turn came
            shared_watches.catch_ups += 1
            await _CatchUp(shared_watches, watch, feed).run(verify_first=verify_first)
    except Status as refusal:
        watch.sink.on_failed(watch, refusal)
    finally:
        shared_watches.on_catch_up_ended(feed)


class _CatchUp:
    """The state of one catch-up. `run` chooses a node, and `drive` reads the history on a stream to that
    node."""

    move_delay_s = 0.0

    def __init__(self, shared_watches: SharedWatches, watch: ClientWatch, feed: Feed) -> None:
        self._shared = shared_watches
        self._watch = watch
        self._feed = feed
        self._done = False
        self._awaits_progress = False
        self._fragments = Fragments(watch.options)

    def is_in_revision(self) -> bool:
        return self._fragments.is_incomplete

    def survives_compaction(self, revision: int) -> bool:
        return is_whole(self._watch.next_revision, revision, prev_kv=self._watch.options.prev_kv)

    async def run(self, *, verify_first: bool) -> None:
        sources = self._shared.sources
        if not verify_first:
            self._join_if_reached()  # the feed may have changed while this was queued
        failed_address = ""
        while not self._done:
            if self._feed.is_blamed and not await sources.has_survivor():
                self._feed.lost_nodes.clear()
            if self._feed.is_blamed:
                self._watch.sink.on_failed(self._watch, self._shared.give_up(self._feed))
                return
            view = sources.choose(besides=failed_address)
            if view is None or view.address == failed_address:
                failed_address = ""
                with trio.move_on_after(redial_pause_s()):
                    await sources.wait_change()
                continue
            before = self._watch.next_revision
            is_large = self._watch.wants_large_read and before == self._watch.start_revision
            self._fragments = Fragments(self._watch.options)
            is_lost = await sources.use(view, self, wants_large_read=is_large)
            if is_lost and self._watch.next_revision == before:
                self._feed.lost_nodes.add(view.address)
                # The range's feed may have taken down another node at the same moment.
                await trio.sleep(redial_pause_s())
            failed_address = "" if sources.has_better_node(view.address) else view.address

    async def drive(self, stream: MessageStream, is_leaving: Callable[[], bool]) -> None:
        await self._ask_progress(stream, self._create_request())
        while True:
            responses = await stream.receive_all()
            await trio.lowlevel.checkpoint_if_cancelled()  # the watch may have ended since they arrived
            for response in responses:
                is_last_fragment = self.is_in_revision() and not response.fragment
                if not self._handle(response) or self._done or (is_last_fragment and is_leaving()):
                    return
            if not self._awaits_progress:
                # This node is behind the one that serves the feed.
                await trio.sleep(POLL_S * random.uniform(*config.REDIAL_JITTER))
                await self._ask_progress(stream)

    def _create_request(self) -> WatchRequest:
        watch = self._watch
        key, range_end = watch.key_range
        create = WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=watch.next_revision,
            prev_kv=watch.options.prev_kv,
            fragment=True,
        )
        if watch.options.no_put:
            create.filters.append(WatchCreateRequest.NOPUT)
        if watch.options.no_delete:
            create.filters.append(WatchCreateRequest.NODELETE)
        return WatchRequest(create_request=create)

    async def _ask_progress(self, stream: MessageStream, *before: WatchRequest) -> None:
        """Send a progress request. The requests in `before` are sent in the same batch, so that they share
        one read barrier at the node."""
        request = WatchRequest()
        request.progress_request.SetInParent()
        self._awaits_progress = True
        await stream.send_all([*before, request])

    def _handle(self, response: WatchResponse) -> bool:
        """Handle one response. Return False if the node cancels the watch for its own reasons. Raises Status
        if the caller must authenticate again."""
        watch = self._watch
        if response.canceled:
            refusal = refusal_of(response.cancel_reason)
            if response.compact_revision:
                watch.sink.on_compacted(watch, response.compact_revision)
            elif errors.needs_login(refusal):
                raise refusal
            elif response.cancel_reason and is_permanent(refusal):
                watch.sink.on_failed(watch, Status(errors.INTERNAL, response.cancel_reason))
            else:
                return False
            self._done = True
            return True
        if response.created:
            return True  # the node may still cancel it
        if response.events:
            batch = self._fragments.add(response)
            if batch is None:
                return True
            if not watch.deliver(batch):
                watch.sink.on_paused(watch)
                self._done = True
                return True
        elif response.watch_id == INVALID_WATCH_ID:
            self._awaits_progress = False
            watch.next_revision = max(watch.next_revision, response.header.revision + 1)
        self._join_if_reached()
        return True

    def _join_if_reached(self) -> None:
        if self._shared.has_reached(self._watch, self._feed):
            self._feed.join(self._watch)
            self._done = True
