"""The proxy's Watch service: connects each frontend stream to the shared feeds.

A watch that must catch up gets its own task.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.watch.catch_up import catch_up
from proxyd.watch.events import encoded_header, events_responses
from proxyd.watch.feed import ClientWatch, Feed, KeyRange
from proxyd.watch.shared_watches import SharedWatches
from raftd.serving.frontend.outbox import Outbox
from raftd.serving.frontend.watch import WatchFrontend
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID, control_response, event_options
from raftd.serving.transport.service import Service
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import joined
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.metadata import CLIENT_API_VERSION
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import ServedStream, ends_its_call

FEED_WATCHES: Final = 3
"""A watched range takes as much memory as this many watches."""
RESUME_BELOW_BYTES: Final = config.WATCH_OUTBOX_BYTES // 2
"""Paused watches resume once the backlog has shrunk to this."""


class WatchStream(WatchFrontend):
    """One client's stream and its watches. Each watch is either on a feed, catching up (`scope` is set), or
    paused because the client reads too slowly (in `_paused_watches`)."""

    def __init__(self, shared_watches: SharedWatches, table: LeaderTable, stream: ServedStream) -> None:
        super().__init__(
            stream, table, table.election_timeout_s, shared_watches.pacing, config.WATCH_OUTBOX_BYTES
        )
        self._shared = shared_watches
        self._table = table
        self._watches: dict[int, ClientWatch] = {}
        self._paused_watches: dict[ClientWatch, None] = {}
        self._progress_responses_owed = 0
        """The progress responses owed to the client. At most two: one for the request in flight, and one for
        all later requests."""
        self._owes_notifications = False
        self._permission_refusal = ""
        """Why the user may not create the current watch; empty if they may."""
        self._outbox = Outbox(self._wake_writer, self._send_at_once, self.backlog)
        self._store_revision = 0
        self._uncompacted_revision = math.inf
        """The oldest revision that is known not to be compacted. Like `_store_revision`, it is looked up once
        for all requests that arrive together."""
        self._catch_up_limit = trio.CapacityLimiter(config.MAX_CATCH_UPS)
        """Keeps this stream's backlog of catch-ups out of the queue that all streams share."""

    async def serve(self) -> None:
        """Serve until the client disconnects. Raises Status."""
        self._shared.streams[self] = None
        try:
            await self._serve(self._outbox, self._watches)
        finally:
            self._shared.leave(self)
            for watch in list(self._watches.values()):
                self._end(watch)

    # Requests.

    def _watched_keys(self) -> Iterable[bytes]:
        return [watch.key_range[0] for watch in self._watches.values()]

    def _extra_watches(self) -> int:
        return FEED_WATCHES * self._shared.common.feeds

    def _on_requests(self) -> None:
        self._store_revision = 0
        self._uncompacted_revision = math.inf

    def _read_store_state(self, request: WatchCreateRequest, done: Callable[[], None]) -> None:
        if self._shared.is_per_user:
            self._after(partial(self._check_permission, request), partial(self._check_start, request, done))
        else:
            self._check_start(request, done)

    async def _check_permission(self, request: WatchCreateRequest) -> None:
        self._permission_refusal = await self._shared.refusal(_key_range(request))

    def _check_start(self, request: WatchCreateRequest, done: Callable[[], None]) -> None:
        start_revision = request.start_revision
        if not self._store_revision and (not start_revision or self._starts_in_future(request)):
            self._shared.refresh_revision(partial(self._on_revision, request, done))
        else:
            self._check_compaction(request, done)

    @ends_its_call
    def _on_revision(self, request: WatchCreateRequest, done: Callable[[], None]) -> None:
        self._store_revision = self._shared.known_revision
        self._check_compaction(request, done)

    def _check_compaction(self, request: WatchCreateRequest, done: Callable[[], None]) -> None:
        """If the watch may start at a compacted revision, find out whether it does. Then call `done`. The
        watch cannot be relied on to fail by itself: a feed, or a node that is behind, may still have events
        that have just been compacted."""
        if 0 < request.start_revision < self._uncompacted_revision:
            self._after(partial(self._look_up_compaction, request), done)
        else:
            done()

    async def _look_up_compaction(self, request: WatchCreateRequest) -> None:
        if await self._shared.has_all_since(request.start_revision, request.key or b"\0"):
            self._uncompacted_revision = float(request.start_revision)

    def _starts_in_future(self, request: WatchCreateRequest) -> bool:
        """True if the watch starts later than the next known revision."""
        return request.start_revision > self._shared.known_revision + 1

    def _ask_progress(self, done: Callable[[], None]) -> None:
        self._progress_responses_owed = min(self._progress_responses_owed + 1, 2)
        self._ask_if_synced()
        done()

    def _cancel_watch(self, watch_id: int) -> None:
        self._cancel(self._watches[watch_id])

    def _reason_to_refuse(self, request: WatchCreateRequest) -> str:
        if request.ByteSize() > REQUEST_BYTES_MAX:
            # Refuse the request here, because all other watches share the stream to the node.
            return errors.REQUEST_TOO_LARGE.text
        return self._permission_refusal

    def _create(self, watch_id: int, request: WatchCreateRequest) -> None:
        header = self._current_header() if request.start_revision else self._header(self._store_revision)
        watch = ClientWatch(
            sink=self,
            watch_id=watch_id,
            key_range=_key_range(request),
            # A watch without a start revision starts after the last revision sent to this client.
            next_revision=request.start_revision or self._outbox.shown_revision + 1,
            options=event_options(request),
            progress_notify=request.progress_notify,
        )
        watch.wants_large_read = CLIENT_API_VERSION in self._stream.metadata
        self._watches[watch.id] = watch
        self._shared.watches += 1
        self._outbox.put(control_response(header, watch.id, created=True))
        self._attach(watch, verify_first=self._starts_in_future(request))

    def _attach(self, watch: ClientWatch, *, verify_first: bool = False) -> None:
        """Attach a watch to its feed. With `verify_first`, a node decides whether it may wait for a future
        revision."""
        feed = self._shared.attach(watch, verify_first=verify_first)
        if feed is not None:
            watch.scope = trio.CancelScope()
            self._nursery.start_soon(self._catch_up, watch, watch.scope, feed, verify_first)

    async def _catch_up(
        self, watch: ClientWatch, scope: trio.CancelScope, feed: Feed, verify_first: bool
    ) -> None:
        with scope:
            await catch_up(self._shared, watch, feed, self._catch_up_limit, verify_first=verify_first)
        if watch.scope is scope:
            watch.scope = None
            self._ask_if_synced()

    def _cancel(self, watch: ClientWatch, *, compact_revision: int = 0, reason: str = "") -> None:
        """Cancel a watch and notify the client, unless it has ended already."""
        if self._watches.get(watch.id) is not watch:
            return
        self._end(watch)
        self._outbox.put(
            control_response(
                self._header(0),
                watch.id,
                canceled=True,
                compact_revision=compact_revision,
                cancel_reason=reason,
            )
        )
        self._ask_if_synced()

    def cancel_beyond(self, revision: float, successor: TableUpdate) -> None:
        """Cancel, as compacted, the watches that have passed `revision`. Report the same revision as a node
        of the new cluster would."""
        for watch in list(self._watches.values()):
            if watch.position - 1 > revision:
                is_compacted = watch.position < successor.compacted_revision
                compact_revision = successor.compacted_revision if is_compacted else successor.revision + 1
                self._cancel(watch, compact_revision=compact_revision)

    def notify_resume_points(self) -> None:
        """Send a progress notification to each watch that a compaction may have overtaken, whether it asked
        for any or not. Its client can then resume it, although the stream is about to end."""
        for watch in self._watches.values():
            if watch.start_revision < self._table.compacted_revision and watch.feed is not None:
                # The notification's revision may be lower than that of another watch on this stream.
                header = self._header_at(watch.position - 1)
                self._outbox.put(control_response(header, watch.id))

    def _end(self, watch: ClientWatch) -> None:
        del self._watches[watch.id]
        self._shared.watches -= 1
        self._paused_watches.pop(watch, None)
        self._shared.detach(watch)
        if watch.scope is not None:
            watch.scope.cancel()

    # Methods for the feeds.

    def has_capacity_for(self, size_bytes: int) -> bool:
        return size_bytes <= self.backlog.free_bytes

    @ends_its_call
    def put_events(self, watch: ClientWatch, encoded: Sequence[bytes], last: int) -> None:
        fragment_bytes = limits.WATCH_FRAGMENT_BYTES if watch.options.fragment else None
        self._outbox.put(*events_responses(self._header(last), watch.encoded_id, encoded, fragment_bytes))

    @ends_its_call
    def put_to_all(self, watches: Sequence[ClientWatch], encoded: Sequence[bytes], last: int) -> None:
        header = self._header(last)
        self._outbox.put(*[joined((header, watch.encoded_id, *encoded)) for watch in watches])

    def on_paused(self, watch: ClientWatch) -> None:
        self._paused_watches[watch] = None

    @ends_its_call
    def on_compacted(self, watch: ClientWatch, compact_revision: int) -> None:
        self._cancel(watch, compact_revision=compact_revision)

    @ends_its_call
    def on_failed(self, watch: ClientWatch, error: Exception) -> None:
        status = self._stream.status_of(error)
        if errors.needs_login(status):
            # Clients never resume a cancelled watch, so fail the stream: they then reconnect and
            # authenticate.
            self._stream.fail(Status(errors.UNAVAILABLE, status.text))
        self._cancel(watch, reason=status.text)

    # Progress.

    def _ask_if_synced(self) -> None:
        if self._progress_responses_owed and self._is_synced:
            self._shared.ask_progress(self)

    @property
    def _is_synced(self) -> bool:
        return bool(self._watches) and all(watch.feed is not None for watch in self._watches.values())

    @ends_its_call
    def notify_due(self) -> bool:
        self._owes_notifications = any(watch.progress_notify for watch in self._watches.values())
        return self._owes_notifications

    @ends_its_call
    def on_progress(self, revision: int) -> int:
        """See `ProgressWaiter`."""
        if revision < self._outbox.shown_revision:
            return self._outbox.shown_revision  # the node that answered is behind what the client has seen
        if self._owes_notifications:
            self._owes_notifications = False
            for watch in self._watches.values():
                if watch.progress_notify and watch.is_confirmed and watch.next_revision <= revision + 1:
                    if watch.is_quiet:
                        self._outbox.put(control_response(self._header(revision), watch.id))
                    watch.is_quiet = True
        if not self._progress_responses_owed or not self._is_synced:
            return 0
        if not all(watch.is_confirmed for watch in self._watches.values()):
            return revision  # requested before the node had confirmed one of the watches
        needed_revision = max(watch.next_revision for watch in self._watches.values()) - 1
        if needed_revision > revision:
            return needed_revision  # a watch waits for its first revision
        self._progress_responses_owed -= 1
        self._outbox.put(control_response(self._header(revision), INVALID_WATCH_ID))
        return revision if self._progress_responses_owed else 0

    # Responses.

    def _header(self, revision: int) -> bytes:
        """Return the header for `revision`, or for a later one if the client has already been shown that."""
        return self._header_at(self._outbox.show(revision))

    def _header_at(self, revision: int) -> bytes:
        leader = self._table.leader
        return encoded_header(
            self._table.cluster_id,
            leader.member_id if leader is not None else 0,
            revision,
            self._table.term,
        )

    def _current_header(self) -> bytes:
        return self._header(self._shared.known_revision)

    def _on_sent(self) -> None:
        if self.backlog.size_bytes <= RESUME_BELOW_BYTES:
            self._resume_paused()

    def _resume_paused(self) -> None:
        paused, self._paused_watches = self._paused_watches, {}
        for watch in paused:
            self._attach(watch)
        if paused:
            self._ask_if_synced()


def _key_range(request: WatchCreateRequest) -> KeyRange:
    return request.key or b"\0", request.range_end


class Watch:
    """Handler of etcdserverpb.Watch."""

    def __init__(self, shared_watches: SharedWatches, table: LeaderTable) -> None:
        self._shared = shared_watches
        self._table = table
        self.streams: dict[WatchStream, None] = {}

    def service(self) -> Service:
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Watch"], {"Watch": self.watch}, raw={"Watch"})

    async def watch(self, call: Call) -> None:
        stream = WatchStream(self._shared, self._table, call)
        self.streams[stream] = None
        try:
            await stream.serve()
        finally:
            del self.streams[stream]
