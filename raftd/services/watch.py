"""etcd's Watch service on a node, leader or not: the stream protocol around the hub.

One task takes requests, another writes the messages that the hub has put into the stream's outbox;
`SendPacing` sets the pace of all writers together. Messages are handled as bytes, because one event goes to
very many streams.
"""

import random
from collections.abc import Sequence
from contextlib import suppress

import trio

from raftd import config
from raftd.kv.policy import Access
from raftd.kv.state import State
from raftd.kv.transaction import Reader
from raftd.node.node import Node
from raftd.node.reads import Read, answered
from raftd.services.header import Headers
from raftd.services.requests import parse
from raftd.shared import errors, limits, rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.front.send_pacing import SendPacing, send_at_once
from raftd.shared.front.watch_rules import (
    INVALID_WATCH_ID,
    MAY_NOT,
    WatchIds,
    control_response,
    reason_to_refuse,
)
from raftd.shared.http2.parts import Serialized
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Service
from raftd.shared.transport.stream import ServedStream, StreamEnded, ends_its_call
from raftd.watch.feed import Feed
from raftd.watch.hub import Outbox, Watcher
from raftd.watch.ranges import NO_END, KeyRange, key_range

_Create = rpc_pb2.WatchCreateRequest

TOO_MANY_TEXT = f"raftd: a stream carries at most {config.MAX_STREAM_WATCHES} watches"
STALLED_TEXT = f"raftd: the client took no events for {config.WATCH_STALLED_S:.0f} s"


class Watch:
    """Handlers of etcdserverpb.Watch."""

    def __init__(
        self,
        node: Node,
        feed: Feed,
        pacing: SendPacing,
        headers: Headers,
        election_timeout_ms: int,
        *,
        is_restored: bool = False,
        progress_s: float = limits.WATCH_NOTIFY_S,
    ) -> None:
        self.node = node
        self.feed = feed
        self.pacing = pacing
        self.headers = headers
        self.leaderless_s = 3 * election_timeout_ms / 1000
        """A stream with metadata `hasleader: true` is ended after so long without a leader, as in etcd."""
        self._progress_s = progress_s
        self.is_restored = is_restored
        """True if the cluster began with a backup. Who then watches from a revision that it has not reached
        has seen what the backup lacks, and would miss all that is written until then."""

    def next_progress_at(self) -> float:
        """Return when a watcher that wants it is told how far it is, if it has seen nothing until then."""
        return trio.current_time() + self._progress_s * random.uniform(*limits.WATCH_NOTIFY_JITTER)

    def service(self) -> Service:
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Watch"], {"Watch": self.watch}, raw={"Watch"})

    async def watch(self, call: Call) -> None:
        await WatchStream(self, call).serve()

    async def reach_present(self) -> bool:
        """Wait until this node has applied every write that was answered before this call. Return False if
        that cannot be.

        Followers apply an entry some milliseconds after the leader has answered it: a watch that began at
        their present revision would show writes that are older than the watch, and would not know of the
        latest compaction. Without a leader the watch begins at what this node has, as in etcd. Raises Status
        when the node has too much to do.
        """
        deadline = trio.current_time() + config.WATCH_PRESENT_TIMEOUT_S
        try:
            await answered(self.node.read, Read(lambda _: b"", internal=True, deadline=deadline))
        except Status as failed:
            if (failed.code, failed.text) == errors.TOO_MANY_REQUESTS:
                raise
            return False
        return True

    async def latest_revision(self) -> int:
        """Return the revision of the latest write that any member had answered before this call, or 0 if
        there is no leader to ask.

        It may be applied and not committed here: nothing is read that a client sees.
        """

        def read(reader: Reader) -> bytes:
            return b"%d" % State.load(reader).revision

        deadline = trio.current_time() + config.WATCH_PRESENT_TIMEOUT_S
        try:
            return int(
                await answered(self.node.read, Read(read, run_early=read, internal=True, deadline=deadline))
            )
        except Status:
            return 0


class WatchStream:
    """One client's stream and its watchers."""

    def __init__(self, service: Watch, stream: ServedStream) -> None:
        self._service = service
        self._hub = service.feed.hub
        self._stream = stream
        self._filled = trio.Event()
        self._room = trio.Event()
        self._is_sending = False
        """True while the writer has messages that are not sent."""
        self._outbox = Outbox(lambda: self._filled.set(), self._send_at_once)
        self._ids = WatchIds()
        stream.rights_changed = self._end_forbidden

    async def serve(self) -> None:
        """Serve until the client leaves. Raises Status."""
        wants_leader = self._stream.metadata.get("hasleader") == "true"
        if wants_leader and self._service.node.soft_state.leader is None:
            raise Status(*errors.NO_LEADER)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, nursery.cancel_scope)
                if wants_leader:
                    nursery.start_soon(self._watch_for_a_leader)
                # A client that ends its side goes on seeing events, as in etcd; it leaves by ending the call.
                with suppress(StreamEnded):
                    while True:
                        await self._take_all(await self._stream.receive_all())
        finally:
            self._hub.leave(self._outbox)

    # Requests.

    async def _take_all(self, messages: Sequence[bytes]) -> None:
        is_asked = is_present = False
        latest: int | None = None
        for message in messages:
            # A client that sends requests faster than it takes the answers has to wait.
            while self._outbox.size_bytes >= config.WATCH_OUTBOX_BYTES:
                await self._room.wait()
            await trio.lowlevel.checkpoint()
            request = parse(rpc_pb2.WatchRequest, message)
            match request.WhichOneof("request_union"):
                case "create_request":
                    if not is_asked:  # once for all requests that arrived together
                        is_present = await self._service.reach_present()
                        is_asked = True
                    self._create(request.create_request, knows_all=is_present)
                case "cancel_request":
                    watcher = self._outbox.watchers.get(request.cancel_request.watch_id)
                    if watcher is not None:  # etcd passes over an unknown id, and clients rely on it
                        self._hub.cancel(watcher)
                case "progress_request":
                    # Who has read something here or elsewhere waits for a watch that has come as far.
                    if latest is None:
                        latest = await self._service.latest_revision()
                    self._hub.ask_progress(self._outbox, latest)

    def _create(self, request: rpc_pb2.WatchCreateRequest, *, knows_all: bool) -> None:
        watchers = self._outbox.watchers
        refusal = reason_to_refuse(request, watchers)
        if not refusal and len(watchers) >= config.MAX_STREAM_WATCHES:
            refusal = TOO_MANY_TEXT
        if not refusal and not self._may_watch(key_range(request.key, request.range_end)):
            refusal = MAY_NOT
        if refusal:
            revision = max(self._outbox.shown_revision, self._service.node.revision)
            self._outbox.shown_revision = revision
            header = rpc_pb2.ResponseHeader(revision=revision)
            self._outbox.put(
                control_response(header, INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=refusal)
            )
            return
        next_revision = self._service.node.revision + 1
        watcher = Watcher(
            self._outbox,
            self._ids.choose(request.watch_id, watchers),
            key_range(request.key, request.range_end),
            request.start_revision or next_revision,
            no_put=_Create.NOPUT in request.filters,
            no_delete=_Create.NODELETE in request.filters,
            prev_kv=request.prev_kv,
            fragment=request.fragment,
            progress_notify=request.progress_notify,
        )
        self._hub.add(watcher)
        if self._service.is_restored and knows_all and request.start_revision > next_revision:
            self._hub.cancel(watcher, compact_revision=next_revision)

    def _may_watch(self, keys: KeyRange) -> bool:
        policy, (start, end) = self._service.node.policy, keys
        return not policy.enabled or policy.permits(
            self._stream.user, Access.READ, start, NO_END if end is None else end
        )

    def _end_forbidden(self) -> None:
        """End the watches of keys that the user may not read any more."""
        for watcher in list(self._outbox.watchers.values()):
            if not self._may_watch(watcher.key_range):
                self._hub.cancel(watcher, reason=MAY_NOT)

    # Responses.

    async def _write(self, serving: trio.CancelScope) -> None:
        """Write the messages in the outbox until the client has left; then end `serving`."""
        progress_at = self._service.next_progress_at()
        with suppress(StreamEnded):
            while True:
                while len(self._outbox):
                    await self._service.pacing.next()
                    self._is_sending = True
                    await self._send(self._outbox.take_together())
                    self._is_sending = False
                self._make_room()
                with trio.move_on_at(progress_at) as waiting:
                    await self._filled.wait()
                self._filled = trio.Event()
                if waiting.cancelled_caught:
                    progress_at = self._service.next_progress_at()
                    self._hub.notify_progress(self._outbox)
        serving.cancel()

    @ends_its_call
    def _send_at_once(self, body: Serialized) -> bool:
        service = self._service
        return not self._is_sending and send_at_once(
            self._stream, service.pacing, service.headers.complete_any(body)
        )

    async def _send(self, bodies: Sequence[Serialized]) -> None:
        complete = self._service.headers.complete_any
        with trio.move_on_after(config.WATCH_STALLED_S) as sending:
            await self._stream.send_all([complete(body) for body in bodies])
        if sending.cancelled_caught:
            raise Status(errors.RESOURCE_EXHAUSTED, STALLED_TEXT)
        if self._outbox.size_bytes < config.WATCH_OUTBOX_BYTES // 2:
            self._make_room()

    def _make_room(self) -> None:
        room, self._room = self._room, trio.Event()
        room.set()
        if any(watcher.group is None for watcher in self._outbox.watchers.values()):
            self._service.feed.room_made()

    async def _watch_for_a_leader(self) -> None:
        node = self._service.node
        while True:
            changed = node.soft_state_changed
            if node.soft_state.leader is not None:
                await changed.wait()
                continue
            with trio.move_on_after(self._service.leaderless_s):
                while node.soft_state.leader is None:
                    await node.soft_state_changed.wait()
            if node.soft_state.leader is None:
                raise Status(*errors.NO_LEADER)
