"""etcd's Watch service for clients of the proxy: the protocol of one stream, around the hub.

One task takes requests, another writes the messages in the outbox; a watch that has to catch up has a task of
its own. Messages are handled as bytes, because one event may go to very many streams.
"""

import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

import trio
from google.protobuf.message import DecodeError

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.deadlines import check_leader_wanted
from proxyd.watch.catch_up import catch_up
from proxyd.watch.events import encoded_header, events_responses
from proxyd.watch.feed import ClientWatch, Feed, KeyRange
from proxyd.watch.hub import Hub
from raftd.shared import errors, limits, rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.front.send_pacing import send_at_once, sent_together
from raftd.shared.front.watch_rules import INVALID_WATCH_ID, WatchIds, control_response, reason_to_refuse
from raftd.shared.http2.parts import Serialized, joined
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchRequest
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Service
from raftd.shared.transport.stream import ServedStream, StreamEnded, ends_its_call

TOO_MANY_TEXT = "proxyd: too many watches"
STALLED_TEXT = f"proxyd: the client took no events for {config.WATCH_STALLED_S:.0f} s"


class WatchStream:
    """One client's stream and its watches. Each watch is in one of three states: on a feed, on its way there
    (`scope` is set), or paused because the client reads too slowly (in `_paused`).

    `_shown_revision` is the revision of the last header; no later message has an older one (hazard 40).
    """

    def __init__(self, hub: Hub, table: LeaderTable, stream: ServedStream) -> None:
        self._hub = hub
        self._table = table
        self._stream = stream
        self._watches: dict[int, ClientWatch] = {}
        self._ids = WatchIds()
        self._paused: dict[ClientWatch, None] = {}
        self._shown_revision = 0
        self._owed_progress = 0
        """Answers that the client has asked for; two at most: one for what the node is being asked, and one
        for all later requests."""
        self._owes_notifications = False
        self._outbox: deque[Serialized] = deque()
        self._outbox_bytes = 0
        self._filled = trio.Event()
        self._room = trio.Event()
        self._nursery: trio.Nursery

    async def serve(self) -> None:
        """Serve until the client leaves. Raises Status."""
        check_leader_wanted(self._table, self._stream.metadata)
        self._hub.streams[self] = None
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._write)
                if self._stream.metadata.get("hasleader") == "true":
                    self._nursery.start_soon(self._end_without_leader)
                # The end of requests ends no watch, as in etcd; the client leaves by ending the call.
                with suppress(StreamEnded):
                    while True:
                        await self._take_all(await self._stream.receive_all())
        finally:
            self._hub.leave(self)
            self._hub.outbox_bytes -= self._outbox_bytes
            for watch in list(self._watches.values()):
                self._end(watch)

    async def _end_without_leader(self) -> None:
        while True:
            while self._table.leader is not None:
                await self._table.wait_change()
            with trio.move_on_after(3 * self._table.election_timeout_s):
                while self._table.leader is None:
                    await self._table.wait_change()
            if self._table.leader is None:
                raise Status(*errors.NO_LEADER)

    # Requests.

    async def _take_all(self, messages: Sequence[bytes]) -> None:
        present = _Present(self._hub)
        for message in messages:
            # A client that sends requests faster than it takes the answers has to wait.
            while not self.has_room:
                self._room = trio.Event()
                await self._room.wait()
            request = _parse(message)
            match request.WhichOneof("request_union"):
                case "create_request":
                    create = request.create_request
                    refusal = self._reason_to_refuse(create)
                    now = 0
                    is_ahead = False
                    if not refusal and create.start_revision:
                        await present.look_for_compaction(create.start_revision, create.key or b"\0")
                        is_ahead = await present.is_before(create.start_revision)
                    elif not refusal:
                        now = await present.revision()
                    self._create(create, now, refusal, is_ahead=is_ahead)
                case "cancel_request":
                    watch = self._watches.get(request.cancel_request.watch_id)
                    if watch is not None:  # etcd passes over an unknown id, and clients rely on it
                        self._cancel(watch)
                case "progress_request":
                    self._owed_progress = min(self._owed_progress + 1, 2)
                    self._ask_if_synced()

    def _reason_to_refuse(self, request: WatchCreateRequest) -> str:
        if request.ByteSize() > REQUEST_BYTES_MAX:
            return errors.REQUEST_TOO_LARGE[1]  # it shares a stream to the node with all other watches
        refusal = reason_to_refuse(request, self._watches)
        return refusal or ("" if self._hub.has_room(_key_range(request)) else TOO_MANY_TEXT)

    def _create(self, request: WatchCreateRequest, now: int, refusal: str, *, is_ahead: bool) -> None:
        """`is_ahead`: the watch is to begin with a revision that is not the next one."""
        header = self._header(max(now, self._hub.known_revision if request.start_revision else 0))
        if refusal:
            self._put(
                control_response(header, INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=refusal)
            )
            return
        watch = ClientWatch(
            self,
            self._ids.choose(request.watch_id, self._watches),
            _key_range(request),
            # A watch from now on begins after the revision that the client has last heard of.
            request.start_revision or self._shown_revision + 1,
            no_put=WatchCreateRequest.NOPUT in request.filters,
            no_delete=WatchCreateRequest.NODELETE in request.filters,
            prev_kv=request.prev_kv,
            fragment=request.fragment,
            progress_notify=request.progress_notify,
        )
        self._watches[watch.id] = watch
        self._hub.watches += 1
        self._put(control_response(header, watch.id, created=True))
        self._attach(watch, asks_first=is_ahead)

    def _attach(self, watch: ClientWatch, *, asks_first: bool = False) -> None:
        """With `asks_first` a node decides whether the watch may wait for its revision."""
        feed = self._hub.attach(watch, asks_first=asks_first)
        if feed is not None:
            watch.scope = trio.CancelScope()
            self._nursery.start_soon(self._catch_up, watch, watch.scope, feed, asks_first)

    async def _catch_up(
        self, watch: ClientWatch, scope: trio.CancelScope, feed: Feed, asks_first: bool
    ) -> None:
        with scope:
            await catch_up(self._hub, watch, feed, asks_first=asks_first)
        if watch.scope is scope:
            watch.scope = None
            self._ask_if_synced()

    def _cancel(self, watch: ClientWatch, *, compact_revision: int = 0, reason: str = "") -> None:
        """End a watch and tell the client."""
        self._end(watch)
        self._put(
            control_response(
                self._header(0),
                watch.id,
                canceled=True,
                compact_revision=compact_revision,
                cancel_reason=reason,
            )
        )
        self._ask_if_synced()

    def _end(self, watch: ClientWatch) -> None:
        del self._watches[watch.id]
        self._hub.watches -= 1
        self._paused.pop(watch, None)
        self._hub.detach(watch)
        if watch.scope is not None:
            watch.scope.cancel()

    # Methods for the feeds.

    @property
    def has_room(self) -> bool:
        if self._outbox_bytes >= config.WATCH_OUTBOX_BYTES:
            return False
        return not self._outbox or self._hub.outbox_bytes < config.WATCH_ALL_OUTBOXES_BYTES

    def has_room_for(self, size_bytes: int) -> bool:
        return (
            self._outbox_bytes + size_bytes <= config.WATCH_OUTBOX_BYTES
            and self._hub.outbox_bytes + size_bytes <= config.WATCH_ALL_OUTBOXES_BYTES
        )

    @ends_its_call
    def put_events(self, watch: ClientWatch, encoded: Sequence[bytes], last: int) -> None:
        fragment_bytes = limits.WATCH_FRAGMENT_BYTES if watch.fragment else None
        self._put(*events_responses(self._encoded_header(last), watch.encoded_id, encoded, fragment_bytes))

    @ends_its_call
    def put_to_all(self, watches: Sequence[ClientWatch], encoded: Sequence[bytes], last: int) -> None:
        header = self._encoded_header(last)
        self._put(*[joined((header, watch.encoded_id, *encoded)) for watch in watches])

    def paused(self, watch: ClientWatch) -> None:
        self._paused[watch] = None

    @ends_its_call
    def compacted(self, watch: ClientWatch, compact_revision: int) -> None:
        self._cancel(watch, compact_revision=compact_revision)

    @ends_its_call
    def failed(self, watch: ClientWatch, error: Exception) -> None:
        self._cancel(watch, reason=self._stream.status_of(error).text)

    # Progress.

    def _ask_if_synced(self) -> None:
        if self._owed_progress and self._is_synced:
            self._hub.ask_progress(self)

    @property
    def _is_synced(self) -> bool:
        return bool(self._watches) and all(watch.feed is not None for watch in self._watches.values())

    @ends_its_call
    def notify_due(self) -> bool:
        self._owes_notifications = any(watch.progress_notify for watch in self._watches.values())
        return self._owes_notifications

    @ends_its_call
    def progressed(self, revision: int) -> int:
        if revision < self._shown_revision:
            return self._shown_revision  # the node that answered is behind what the client has seen
        if self._owes_notifications:
            self._owes_notifications = False
            for watch in self._watches.values():
                if watch.progress_notify and watch.is_told and watch.next_revision <= revision + 1:
                    if watch.is_quiet:
                        self._put(control_response(self._header(revision), watch.id))
                    watch.is_quiet = True
        if not self._owed_progress or not self._is_synced:
            return 0
        if not all(watch.is_told for watch in self._watches.values()):
            return revision  # asked before the node had been told of a watch
        wanted = max(watch.next_revision for watch in self._watches.values()) - 1
        if wanted > revision:
            return wanted  # a watch waits for its first revision
        self._owed_progress -= 1
        self._put(control_response(self._header(revision), INVALID_WATCH_ID))
        return revision if self._owed_progress else 0

    # Responses.

    def _header(self, revision: int) -> ResponseHeader:
        self._shown_revision = max(self._shown_revision, revision)
        leader = self._table.leader
        return ResponseHeader(
            cluster_id=self._table.cluster_id,
            member_id=leader.member_id if leader is not None else 0,
            revision=self._shown_revision,
            raft_term=self._table.term,
        )

    def _encoded_header(self, revision: int) -> bytes:
        self._shown_revision = max(self._shown_revision, revision)
        leader = self._table.leader
        return encoded_header(
            self._table.cluster_id,
            leader.member_id if leader is not None else 0,
            self._shown_revision,
            self._table.term,
        )

    def _put(self, *messages: Serialized) -> None:
        is_alone = len(messages) == 1 and not self._outbox
        if is_alone and send_at_once(self._stream, self._hub.pacing, messages[0]):
            return
        self._outbox += messages
        size_bytes = sum(map(len, messages))
        self._outbox_bytes += size_bytes
        self._hub.outbox_bytes += size_bytes
        self._filled.set()

    async def _write(self) -> None:
        with suppress(StreamEnded):
            while True:
                await self._filled.wait()
                self._filled = trio.Event()
                while self._outbox:
                    messages = sent_together(self._outbox)
                    await self._send(messages)
                    for _ in messages:
                        self._outbox.popleft()
                    self._sent(sum(map(len, messages)))
        self._nursery.cancel_scope.cancel()  # the client has left

    def _sent(self, size_bytes: int) -> None:
        self._outbox_bytes -= size_bytes
        self._hub.outbox_bytes -= size_bytes
        if self._outbox_bytes <= config.WATCH_OUTBOX_BYTES // 2:
            self._room.set()
            self._resume_paused()

    async def _send(self, messages: Sequence[Serialized]) -> None:
        """Send messages. A client that takes nothing loses its paused watches, and after as long again its
        stream."""
        await self._hub.pacing.next()
        with trio.move_on_after(config.WATCH_STALLED_S):
            return await self._stream.send_all(messages)
        for watch in list(self._paused):
            self._cancel(watch, reason=STALLED_TEXT)
        with trio.move_on_after(config.WATCH_STALLED_S):
            return await self._stream.send_all(messages)
        raise Status(errors.RESOURCE_EXHAUSTED, STALLED_TEXT)

    def _resume_paused(self) -> None:
        paused, self._paused = self._paused, {}
        for watch in paused:
            self._attach(watch)
        if paused:
            self._ask_if_synced()


class _Present:
    """The store as it is for requests that have arrived together: each question is asked once for all."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._revision: int | None = None
        self._oldest_there = math.inf
        """The oldest revision that was found not compacted."""

    async def revision(self) -> int:
        """The store's revision, not older than the requests."""
        if self._revision is None:
            self._revision = await self._hub.current_revision()
        return self._revision

    async def is_before(self, revision: int) -> bool:
        """True if the store has not reached the revision before this one."""
        return revision > self._hub.known_revision + 1 and revision > await self.revision() + 1

    async def look_for_compaction(self, revision: int, key: bytes) -> None:
        """Let the hub know whether `revision` has been compacted, be it a moment ago."""
        if revision < self._oldest_there and await self._hub.has_all_since(revision, key):
            self._oldest_there = float(revision)


def _parse(message: bytes) -> WatchRequest:
    try:
        return WatchRequest.FromString(message)
    except DecodeError as error:
        raise Status(errors.INTERNAL, f"malformed WatchRequest: {error}") from error


def _key_range(request: WatchCreateRequest) -> KeyRange:
    return request.key or b"\0", request.range_end


class Watch:
    """Handler of etcdserverpb.Watch."""

    def __init__(self, hub: Hub, table: LeaderTable) -> None:
        self._hub = hub
        self._table = table

    def service(self) -> Service:
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Watch"], {"Watch": self.watch}, raw={"Watch"})

    async def watch(self, call: Call) -> None:
        await WatchStream(self._hub, self._table, call).serve()
