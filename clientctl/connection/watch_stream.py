"""Multiplexes a client's watches on one Watch stream, and resumes them on a new stream if it is lost."""

import math
from collections import deque

import trio

from clientctl.config import WatchLimits
from clientctl.connection.fork_detection import Seen, lineage_at
from clientctl.connection.lifetime import CLOSED
from clientctl.connection.link import REFUSALS, REQUIRE_HEALTH, REQUIRE_LEADER, WATCH, Link
from clientctl.connection.shared_link import DIAL_TIMED_OUT, SharedLink
from clientctl.connection.subscription import Stage, Subscription
from clientctl.connection.watch_position import ALL_WATCHES, WatchPosition
from clientctl.errors import Compacted, HistoryForked, InvalidRequest, WatchCanceled, not_done, not_done_error
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.lineage import Lineage, differ
from raftd.shared.pb.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from raftd.shared.reasons import Reason
from raftd.shared.transport.stream import MessageStream, StreamEnded


class WatchStreams:
    """Serves all watches from one task, `run`. `make` returns a watch, whose subscription then calls
    `add`, `resume`, `drop` and `ask_progress`."""

    def __init__(self, link: SharedLink, limits: WatchLimits, seen: Seen, failures: FailureLog) -> None:
        self._link = link
        self._attempts = Attempts(failures)
        link.on_failed = self._on_failed
        self._limits = limits
        self._seen = seen
        self._lineage = Lineage(0)
        """The lineage, with its ancestors, that a server has last reported."""
        # All active watches; an ordered set.
        self._watches: dict[Subscription, None] = {}
        # Send queues: the watches to create, and other requests.
        self._to_create: dict[Subscription, None] = {}
        self._queued_requests: deque[WatchRequest] = deque()
        # Watches by their id on the stream. Ids are never reused, so late responses for an ended watch can be
        # recognized. Servers answer create requests in order.
        self._creating_by_id: dict[int, Subscription] = {}
        self._live_by_id: dict[int, Subscription] = {}
        self.starting: dict[Subscription, trio.Event] = {}
        """The watches that start at a server's current revision, until a server has created them."""
        # The last member that has told the client to use another endpoint, and the watches that it was
        # serving then.
        self._moved_from = ""
        self._moved_watches: set[Subscription] = set()
        self._last_id = 0
        self._is_progress_wanted = False
        self._is_progress_for_all = False
        """True if the answer to the next progress request is for all watches."""
        # The unanswered progress requests, and how many answers are still to go to all watches.
        self._unanswered_progress = self._progress_owed_to_all = 0
        self._is_closed = False
        self._wakeup = trio.Event()

    def make(self, request: WatchCreateRequest, timeout: float = math.inf) -> Watch:
        """Return a watch that has not started yet. Raises InvalidRequest if the request is too large."""
        if request.ByteSize() > REQUEST_BYTES_MAX:
            # The server would end the stream and all its watches, and so would the next server.
            raise InvalidRequest(*errors.REQUEST_TOO_LARGE)
        watch = Watch(self, request, self._limits, timeout)
        if request.start_revision:  # the revision most likely comes from a reply to this client
            watch.position.cluster_id = self._seen.cluster_id
        return watch

    def start(self, watch: Subscription) -> None:
        """Start a watch. From now on, it sees every write that is sent after awaiting `until_started`."""
        watch.start()
        if watch in self._watches and not watch.position.next_revision:
            self.starting[watch] = trio.Event()

    async def until_started(self, deadline: float) -> None:
        """Wait until the watches that are starting have been created or have ended. Raises `NotDone`."""
        with trio.move_on_at(deadline):
            for is_settled in list(self.starting.values()):
                await is_settled.wait()
            return
        raise not_done_error(errors.TIMEOUT.status().because(self._why_not_created()))

    async def run(self) -> None:
        """Serve the watches, until cancelled."""
        try:
            while True:
                while not self._watches:
                    await self._wakeup.wait()
                    self._wakeup = trio.Event()
                await self._serve()
        finally:
            self._is_closed = True
            self._end_all(trio.ClosedResourceError(CLOSED))

    async def _serve(self) -> None:
        """Serve the watches on one connection, and end those that no server can serve."""
        link = await self._link.get()
        try:
            error = await self._run_stream(link)
            if error.reason is Reason.STANDS_ASIDE and self._live_by_id:
                self._moved_from, self._moved_watches = self._link.address, set(self._live_by_id.values())
        finally:
            self._on_stream_lost()
        self._link.failed(link, error)
        if error.code in REFUSALS or error.code == errors.INVALID_ARGUMENT:
            self._end_all(not_done_error(error))
        elif self._link.dial_timed_out:
            failure = DIAL_TIMED_OUT.status().because(self._why_not_created())
            for watch in [watch for watch in self._watches if not watch.created_revision]:
                self._end(watch, not_done_error(failure))

    def _on_failed(self, error: Status) -> None:
        if self._to_create:
            self._attempts.failed(error.text)

    # Called by watches

    def add(self, watch: Subscription) -> None:
        if self._is_closed:
            watch.end(trio.ClosedResourceError(CLOSED))
            return
        if len(self._watches) >= self._limits.watches_max:
            watch.end(not_done(errors.RESOURCE_EXHAUSTED, "clientctl: too many watches"))
            return
        self._watches[watch] = None
        self._queue_creation(watch)

    def resume(self, watch: Subscription) -> None:
        self._queue_creation(watch)

    def drop(self, watch: Subscription) -> None:
        self._forget(watch)
        if watch.stage is Stage.LIVE:
            self._send_cancel(watch)

    def give_up(self, watch: Subscription) -> None:
        timeout = Status(errors.UNAVAILABLE, "the watch could not be opened in time")
        self._end(watch, not_done_error(timeout.because(self._why_not_created())))

    def ask_progress(self, *, for_all: bool = True) -> None:
        self._is_progress_for_all |= for_all
        self._is_progress_wanted = True
        self._wakeup.set()

    # On one stream

    async def _run_stream(self, link: Link) -> Status:
        """Serve the watches on one stream, and return the status that ended it."""
        metadata = REQUIRE_HEALTH if self._link.has_several_addresses else REQUIRE_LEADER
        try:
            async with link.stream(WATCH["Watch"], metadata=metadata) as stream:
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(self._send_requests, stream)
                    end = await self._receive_responses(link, stream)
                    tasks.cancel_scope.cancel()
                if end.code == errors.UNAUTHENTICATED:
                    raise end  # the link may have to log in again
            return end
        except Status as error:
            return error

    async def _send_requests(self, stream: MessageStream) -> None:
        try:
            while True:
                self._wakeup = trio.Event()
                while (request := self._next_request()) is not None:
                    await stream.send(request)
                await self._wakeup.wait()
        except StreamEnded, Status:
            # `_receive_responses` gets the same error, after the responses that preceded it.
            return

    def _next_request(self) -> WatchRequest | None:
        # Send cancellations first, because they free watch capacity on the server.
        if self._queued_requests:
            return self._queued_requests.popleft()
        if self._is_progress_wanted and not self._to_create and not self._creating_by_id:
            # The server reports progress only for existing watches, so pending creations go first.
            self._unanswered_progress += 1
            if self._is_progress_for_all:
                self._progress_owed_to_all = self._unanswered_progress
            self._is_progress_wanted = self._is_progress_for_all = False
            return WatchRequest(progress_request=WatchProgressRequest())
        if not self._to_create or len(self._creating_by_id) >= self._limits.creations_max:
            return None
        watch = next(iter(self._to_create))
        del self._to_create[watch]
        watch.stage = Stage.CREATING
        self._last_id += 1
        watch.id = self._last_id
        self._creating_by_id[watch.id] = watch
        return WatchRequest(create_request=watch.position.create_request(watch.id))

    async def _receive_responses(self, link: Link, stream: MessageStream) -> Status:
        try:
            while True:
                for response in await stream.receive_all():
                    # Only events reset the backoff. Otherwise a server that creates the watch and then fails
                    # would be redialled in a tight loop.
                    if response.events:
                        self._link.served()
                    elif response.created and self._needs_ancestors(response):
                        self._lineage = await lineage_at(link) or Lineage(response.header.cluster_id)
                    self._dispatch(response)
                # Let readers run even if the stream never runs dry.
                await trio.lowlevel.checkpoint()
        except StreamEnded:
            return Status(errors.UNAVAILABLE, "the watch stream has ended")
        except Status as error:
            return error

    def _dispatch(self, response: WatchResponse) -> None:
        if response.created or (response.canceled and response.watch_id == ALL_WATCHES):
            self._on_created(response)
        elif response.watch_id == ALL_WATCHES:
            self._deliver_progress(response)
        elif (watch := self._live_by_id.get(response.watch_id)) is None:
            # A late response for a watch that was already cancelled.
            return
        elif response.canceled:
            self._on_canceled(watch, response)
        else:
            self._deliver(watch, response)

    def _deliver_progress(self, response: WatchResponse) -> None:
        is_for_all = self._progress_owed_to_all or not self._unanswered_progress
        self._unanswered_progress = max(0, self._unanswered_progress - 1)
        self._progress_owed_to_all = max(0, self._progress_owed_to_all - 1)
        for watch in list(self._live_by_id.values()):
            if is_for_all or watch.receives_private_progress:
                self._deliver(watch, response)

    def _deliver(self, watch: Subscription, response: WatchResponse) -> None:
        if not watch.take(response):
            self._send_cancel(watch)
            watch.position.lost()
            watch.stage = Stage.RESTING

    def _on_created(self, response: WatchResponse) -> None:
        watch = self._creating_by_id.pop(self._requested_id(response), None)
        self._wakeup.set()
        if watch is None:
            return
        if not response.canceled:
            watch.id = response.watch_id
            self._live_by_id[watch.id] = watch
            self._link.reached()
            self._attempts.succeeded()
            cluster_id = response.header.cluster_id
            self._seen.on_lineage(cluster_id)
            if watch not in self._watches:  # the watch was closed before the server had created it
                self._send_cancel(watch)
            elif self._may_resume(watch.position, cluster_id):
                watch.position.cluster_id = cluster_id or watch.position.cluster_id
                watch.created(response.header.revision)
                self._finish_starting(watch)
            else:
                self._send_cancel(watch)
                self._end(watch, HistoryForked(response.header.revision))
        elif response.compact_revision:
            self._on_compacted(watch, response.compact_revision)
        elif response.cancel_reason.endswith(errors.INVALID_AUTH_TOKEN.text):
            raise errors.INVALID_AUTH_TOKEN.status()
        else:
            # etcd wraps the reason as "rpc error: code = … desc = REASON".
            reason = response.cancel_reason.partition(" desc = ")[2] or response.cancel_reason
            reason = reason or "the server rejected the watch"
            self._end(watch, WatchCanceled(errors.CANCELLED, reason))

    def _requested_id(self, response: WatchResponse) -> int:
        """Return the id of the creation that a response answers."""
        # The response to a failed creation has no watch id, and old servers choose their own ids. Such a
        # response belongs to the oldest pending creation.
        return (
            response.watch_id
            if response.watch_id in self._creating_by_id
            else next(iter(self._creating_by_id), 0)
        )

    def _needs_ancestors(self, response: WatchResponse) -> bool:
        """True if a watch was created in another lineage than its own, whose ancestors are not known yet."""
        watch = self._creating_by_id.get(self._requested_id(response))
        cluster_id = response.header.cluster_id
        is_moved = watch is not None and differ(watch.position.cluster_id, cluster_id)
        return is_moved and cluster_id != self._lineage.id

    def _may_resume(self, position: WatchPosition, cluster_id: int) -> bool:
        """True if the lineage `cluster_id` has all revisions that a watch has passed."""
        if not differ(position.cluster_id, cluster_id):
            return True
        is_known = self._lineage.id == cluster_id
        return is_known and position.next_revision - 1 <= self._lineage.shared_with(position.cluster_id)

    def _on_canceled(self, watch: Subscription, response: WatchResponse) -> None:
        """Recreate a watch that the server cancelled, or fail it if its history is compacted."""
        del self._live_by_id[watch.id]
        watch.cancellations += 1
        if response.compact_revision:
            self._on_compacted(watch, response.compact_revision)
        elif watch.cancellations > self._limits.cancellations_max:
            reason = response.cancel_reason or errors.WATCH_CANCELED.text
            self._end(watch, WatchCanceled(errors.CANCELLED, reason))
        else:
            watch.position.lost()
            self._queue_creation(watch)

    def _on_compacted(self, watch: Subscription, revision: int) -> None:
        """End a watch whose history is compacted. But if the watch was moved away from another member, that
        member may still have the history: then raise Status, which moves the stream back to it."""
        if watch in self._moved_watches and self._link.address != self._moved_from:
            self._moved_watches.clear()
            self._link.return_to(self._moved_from)
            raise Status(errors.UNAVAILABLE, "this server cannot resume the watch")
        self._end(watch, Compacted(revision))

    # Bookkeeping

    def _queue_creation(self, watch: Subscription) -> None:
        watch.stage = Stage.WANTED
        self._to_create[watch] = None
        self._wakeup.set()

    def _send_cancel(self, watch: Subscription) -> None:
        """Cancel a watch on the server."""
        del self._live_by_id[watch.id]
        self._queued_requests.append(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch.id)))
        self._wakeup.set()

    def _on_stream_lost(self) -> None:
        """After the stream is lost, queue the watches to be recreated."""
        self._queued_requests.clear()
        self._is_progress_wanted = self._is_progress_for_all = False
        self._unanswered_progress = self._progress_owed_to_all = 0
        self._creating_by_id.clear()
        self._live_by_id.clear()
        self._to_create.clear()
        for watch in self._watches:
            watch.position.lost()
            if watch.stage is not Stage.RESTING:
                self._queue_creation(watch)
        if not self._to_create:
            self._attempts.abandoned()

    def _end(self, watch: Subscription, error: Exception) -> None:
        self._forget(watch)
        watch.end(error)

    def _forget(self, watch: Subscription) -> None:
        self._watches.pop(watch, None)
        self._moved_watches.discard(watch)
        self._to_create.pop(watch, None)
        if not (self._to_create or self._creating_by_id):
            self._attempts.abandoned()
        self._finish_starting(watch)

    def _finish_starting(self, watch: Subscription) -> None:
        if (is_settled := self.starting.pop(watch, None)) is not None:
            is_settled.set()

    def _why_not_created(self) -> Status:
        return self._link.last_error or Status(errors.UNAVAILABLE, f"no answer from {self._link.address}")

    def _end_all(self, error: Exception) -> None:
        for watch in list(self._watches):
            self._end(watch, error)
