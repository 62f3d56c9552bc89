"""The Watch service of a node, leader or follower: connects each frontend stream to the hub."""

import random
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.kv.auth.policy import Access
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.services.response_header import Headers
from raftd.serving.frontend.send_pacing import SendPacing
from raftd.serving.frontend.watch import WatchFrontend
from raftd.serving.frontend.watch_rules import PERMISSION_DENIED_REASON, event_options
from raftd.serving.transport.service import Service
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.etcd.key_ranges import NO_END
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.lineage import check_lineage
from raftd.shared.metadata import CLIENT_API_VERSION, HAS_OTHER_ENDPOINTS
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_only
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import ServedStream, ends_its_call
from raftd.watch.hub import Watcher, WatchersOutbox
from raftd.watch.publisher import Publisher
from raftd.watch.range_index import KeyRange, key_range

RESUME_BELOW_BYTES: Final = config.WATCH_OUTBOX_BYTES // 2
"""Lagging watchers catch up once the backlog is smaller than this."""


class Watch:
    """Handlers of etcdserverpb.Watch."""

    def __init__(
        self,
        node: Node,
        publisher: Publisher,
        pacing: SendPacing,
        headers: Headers,
        election_timeout_ms: int,
        *,
        is_restored: bool = False,
        progress_s: float = limits.WATCH_NOTIFY_S,
    ) -> None:
        self.node = node
        self.publisher = publisher
        self.pacing = pacing
        self.headers = headers
        self.election_timeout_s = election_timeout_ms / 1000
        self._progress_s = progress_s
        self._streams: dict[Call, WatchStream] = {}
        self.is_restored = is_restored
        """True if the cluster was restored or forced. A client that watches from a future revision has then
        seen history that this cluster lacks, and would miss all writes up to that revision."""

    def next_progress_at(self) -> float:
        """Return the time of the next progress notification for idle watchers."""
        return current_time() + self._progress_s * random.uniform(*limits.WATCH_NOTIFY_JITTER)

    def service(self) -> Service:
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Watch"], {"Watch": self.watch}, raw={"Watch"})

    async def watch(self, call: Call) -> None:
        check_lineage(call.metadata, self.headers.cluster_id)
        stream = WatchStream(self, call)
        self._streams[call] = stream
        try:
            await stream.serve()
        finally:
            del self._streams[call]

    async def hand_over(self, only: Container[Call] | None = None) -> None:
        """Tell the clients where to resume their watches, and wait until those messages are sent. Call this
        before ending the streams."""
        streams = [stream for call, stream in self._streams.items() if only is None or call in only]
        for stream in streams:
            stream.notify_resume_points(is_behind=only is not None)
        for stream in streams:
            await stream.wait_flushed()


class WatchStream(WatchFrontend):
    """One client's stream and its watchers."""

    def __init__(self, service: Watch, stream: ServedStream) -> None:
        super().__init__(
            stream, service.node, service.election_timeout_s, service.pacing, config.WATCH_OUTBOX_BYTES
        )
        self._service = service
        self._hub = service.publisher.hub
        self._outbox = WatchersOutbox(self._wake_writer, self._send_at_once, self.backlog)
        self._is_caught_up: bool | None = None
        """Whether this node has caught up for the current requests, which arrived together; None before it
        has tried."""
        self._latest_revision: int | None = None
        """The store's revision as looked up for those requests; None before the lookup, and 0 if it has
        failed."""
        self._barrier: Read[bytes] | None = None
        """The read in flight that reads nothing, and only waits until this node has caught up."""
        self._is_notifying = False
        stream.permissions_changed = self._cancel_forbidden

    async def serve(self) -> None:
        """Serve until the client disconnects. Raises Status."""
        try:
            await self._serve(self._outbox, self._outbox.watchers)
        finally:
            self._hub.leave(self._outbox)
            if self._barrier is not None:
                self._barrier.is_abandoned = True

    # Requests.

    def _watched_keys(self) -> Iterable[bytes]:
        return [watcher.key_range[0] for watcher in self._outbox.watchers.values()]

    def _on_requests(self) -> None:
        self._is_caught_up = self._latest_revision = None

    def _catch_up(self, done: Callable[[bytes | Exception], None]) -> None:
        """Call `done` once this node has applied every write acknowledged so far, or with an error if that
        does not happen promptly."""
        # No timer is needed: a barrier never waits for a worker, so the node fails it at its deadline.
        self._barrier = Read(read_nothing, done, internal=True, deadline=current_time() + ATTEMPT_S)
        self._service.node.read(self._barrier)

    def _read_store_state(self, request: rpc_pb2.WatchCreateRequest, done: Callable[[], None]) -> None:
        """Followers apply an entry a few milliseconds after the leader has replied. A watch starting at their
        current revision would report writes that precede it, and any watch could miss the latest compaction
        or revocation. Without a leader, the watch starts from this node's state, as in etcd."""
        starts_now = not request.start_revision
        if not starts_now and self._is_last_resort_for(request):
            done()  # catching up would apply the compaction that has made the other members refuse this watch
        elif self._is_caught_up is None or (
            starts_now and not self._is_caught_up and self._service.node.has_leader
        ):
            self._catch_up(partial(self._on_barrier_ended, starts_now, done))
        else:
            done()

    def _is_last_resort_for(self, request: rpc_pb2.WatchCreateRequest) -> bool:
        """True for a permitted watch that no other member could serve while this one is out of rotation."""
        return (
            self._service.node.is_out_of_rotation
            and self._stream.metadata.get(HAS_OTHER_ENDPOINTS) == "false"
            and self._may_watch(key_range(request.key, request.range_end))
        )

    @ends_its_call
    def _on_barrier_ended(
        self, starts_now: bool, done: Callable[[], None], result: bytes | Exception
    ) -> None:
        if isinstance(result, Status) and errors.TOO_MANY_REQUESTS.matches(result):
            raise result
        barrier, self._barrier = self._barrier, None
        self._is_caught_up = not isinstance(result, Exception)
        if self._is_caught_up:  # the barrier also serves a progress request that has arrived with this one
            self._latest_revision = self._service.node.revision
        if not self._is_caught_up and starts_now and barrier is not None and barrier.min_applied_index:
            # The leader has answered, so this node is only behind.
            self._after(partial(self._await_applied, barrier.min_applied_index), done)
        else:
            done()

    async def _await_applied(self, index: int) -> None:
        barrier = Read(read_nothing, linearizable=False, internal=True, min_applied_index=index)
        await run_read(self._service.node.read, barrier)
        self._is_caught_up = True

    def _ask_progress(self, done: Callable[[], None]) -> None:
        # A client that has read a revision, on any node, may be waiting for its watch to reach it.
        if self._latest_revision is None:
            self._catch_up(partial(self._on_latest_revision, done))
        else:
            self._hub.ask_progress(self._outbox, self._latest_revision)
            done()

    @ends_its_call
    def _on_latest_revision(self, done: Callable[[], None], result: bytes | Exception) -> None:
        self._barrier = None
        self._latest_revision = 0 if isinstance(result, Exception) else self._service.node.revision
        self._ask_progress(done)

    def _cancel_watch(self, watch_id: int) -> None:
        self._hub.cancel(self._outbox.watchers[watch_id])

    def _reason_to_refuse(self, request: rpc_pb2.WatchCreateRequest) -> str:
        if self._may_watch(key_range(request.key, request.range_end)):
            return ""
        if not self._is_caught_up:
            # This node may have missed a grant, and clients never resume a refused watch.
            raise errors.NO_LEADER.status()
        return PERMISSION_DENIED_REASON

    def _create(self, watch_id: int, request: rpc_pb2.WatchCreateRequest) -> None:
        node = self._service.node
        next_revision = node.revision + 1
        watcher = Watcher(
            outbox=self._outbox,
            id=watch_id,
            key_range=key_range(request.key, request.range_end),
            next_revision=request.start_revision or next_revision,
            options=event_options(request),
            progress_notify=request.progress_notify,
            wants_large_read=CLIENT_API_VERSION in self._stream.metadata,
        )
        self._hub.add(watcher)
        if self._service.is_restored and self._is_caught_up and request.start_revision > next_revision:
            self._hub.cancel(watcher, compact_revision=next_revision)
        if request.progress_notify and not self._is_notifying:
            self._is_notifying = True
            self._nursery.start_soon(self._notify_progress)

    def _may_watch(self, keys: KeyRange) -> bool:
        policy = self._service.node.policy
        start, end = keys
        return not policy.enabled or policy.permits(
            self._stream.user, Access.READ, start, NO_END if end is None else end
        )

    def _cancel_forbidden(self) -> None:
        """Cancel the watches on keys that the user may no longer read."""
        for watcher in list(self._outbox.watchers.values()):
            if not self._may_watch(watcher.key_range):
                self._hub.cancel(watcher, reason=PERMISSION_DENIED_REASON)

    # Responses.

    def _current_header(self) -> bytes:
        return header_only(self._outbox.show(self._service.node.revision))

    def _with_full_header(self, message: Serialized) -> Serialized:
        node = self._service.node
        if node.has_wrong_data:
            raise errors.WRONG_DATA.status()
        return self._service.headers.complete_any(message)

    def notify_resume_points(self, *, is_behind: bool = False) -> None:
        """Tell the client from which revision it can resume its watches, because the stream is about to
        end."""
        self._hub.notify_resume_points(self._outbox, is_behind=is_behind)

    async def _notify_progress(self) -> None:
        while True:
            await trio.sleep_until(self._service.next_progress_at())
            if self.has_capacity:
                self._hub.notify_progress(self._outbox)

    def _on_sent(self) -> None:
        _, lagging = self._hub.counts
        if lagging and self.backlog.size_bytes < RESUME_BELOW_BYTES:
            # Searching more watchers than are lagging would cost more than the catch-up's own search.
            watchers = self._outbox.watchers.values()
            if len(watchers) > lagging or any(watcher.group is None for watcher in watchers):
                self._service.publisher.wake_catch_up()
