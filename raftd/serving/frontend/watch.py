"""Serves one stream of etcd's Watch service.

Callbacks handle the requests, because a lock or a short-lived watch would otherwise wake a task three times.
The stream's task sends the messages that had to wait in the outbox, and `SendPacing` paces those tasks.
Messages stay serialized, because one event may go to very many streams.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from raftd.serving.admission.admission import account_of, client_of, record_refusal, ticket_of
from raftd.serving.admission.shares import has_share
from raftd.serving.admission.unsent import Backlog
from raftd.serving.frontend.backend import Leadership, fail_without_leader, wants_leader
from raftd.serving.frontend.outbox import Outbox
from raftd.serving.frontend.parsing import parse
from raftd.serving.frontend.send_pacing import SendPacing, send_at_once
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID, WatchIds, control_response, reason_to_refuse
from raftd.shared import budgets, errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.stream import ServedStream, StreamEnded, ends_its_call

REQUESTS_PER_STEP: Final = 64
"""After this many requests that have arrived together, which take about a millisecond, other tasks get to
run."""
BURST_REQUESTS_MIN: Final = 4
"""If this many requests arrive together, as a proxy's do, their responses go through the outbox, so that they
share a system call."""


class WatchFrontend(ABC):
    """The protocol logic of a watch stream. A subclass manages the watches, and puts their responses into an
    outbox that it creates with `_wake_writer`, `_send_at_once` and `backlog`."""

    def __init__(
        self,
        stream: ServedStream,
        leadership: Leadership,
        election_timeout_s: float,
        pacing: SendPacing,
        outbox_bytes: int,
    ) -> None:
        self.backlog = Backlog(account_of(stream), outbox_bytes)
        self._stream = stream
        self._ticket = ticket_of(stream)
        self._leadership = leadership
        self._election_timeout_s = election_timeout_s
        self._pacing = pacing
        self._id_chooser = WatchIds()
        self._watch_ids: Collection[int] = ()
        self._counted_watches = 0
        """This stream's part in the client's and the server's number of watches."""
        self._is_in_burst = False
        self._outbox_filled = trio.Event()
        self._requests: deque[bytes] = deque()
        """The unhandled requests of those that arrived together. Later requests stay in the stream
        (backpressure)."""
        self._is_busy = False
        """True while a request waits for the store. Requests are answered in order."""
        self._is_advancing = False
        self._served_outbox: Outbox | None = None
        """The outbox, while the stream is served."""
        self._outbox_shrank = Waiters()
        self._nursery: trio.Nursery

    async def _serve(self, outbox: Outbox, ids: Collection[int]) -> None:
        """Serve until the client disconnects. `ids` is a live view of the current watch ids. Raises
        Status."""
        self._watch_ids = ids
        client = client_of(self._stream)
        client.watched_keys[self] = self._watched_keys
        self._served_outbox = outbox
        try:
            async with trio.open_nursery() as self._nursery:
                if wants_leader(self._stream.metadata):
                    self._nursery.start_soon(fail_without_leader, self._leadership, self._election_timeout_s)
                self._stream.on_ready = self._advance
                try:
                    self._advance()
                    # As in etcd, a client that half-closes keeps receiving events until it ends the call.
                    await self._write(outbox)
                finally:
                    self._stream.on_ready = self._served_outbox = None
        finally:
            del client.watched_keys[self]
            self._watch_ids = ()
            self.backlog.close()
            self._outbox_shrank.unpark_all()
            self._count_watches()

    @property
    def has_capacity(self) -> bool:
        """True if the outbox can accept more messages."""
        return self.backlog.free_bytes > 0

    def _count_watches(self) -> None:
        """Update the client's and the server's number of watches."""
        if self._ticket is not None:
            change = len(self._watch_ids) - self._counted_watches
            self._counted_watches += change
            self._ticket.client.watches += change
            self._ticket.account.admission.watches += change

    @ends_its_call
    def _advance(self) -> None:
        """Handle requests until none is left, one has to wait, or the client is not reading its responses."""
        if self._is_advancing or self._served_outbox is None:
            return
        self._is_advancing = True
        handled_count = 0
        while not self._is_busy and self._has_request() and self.has_capacity:
            self._is_busy = True
            if handled_count == REQUESTS_PER_STEP:
                self._after(trio.lowlevel.checkpoint, self._on_handled)
            else:
                handled_count += 1
                self._handle(parse(WatchRequest, self._requests.popleft()))
        self._is_advancing = False  # an error skips this line, and ends the call

    def _has_request(self) -> bool:
        if not self._requests:
            messages = self._stream.take_all()
            self._is_in_burst = len(messages) >= BURST_REQUESTS_MIN
            if messages:
                self._requests.extend(messages)
                self._on_requests()
        return bool(self._requests)

    def _handle(self, request: WatchRequest) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._read_store_state(request.create_request, partial(self._create_or_refuse, request))
        elif kind == "progress_request":
            self._ask_progress(self._on_handled)
        else:
            # etcd ignores unknown ids, and clients rely on it.
            if kind == "cancel_request" and request.cancel_request.watch_id in self._watch_ids:
                self._cancel_watch(request.cancel_request.watch_id)
            self._on_handled()

    @ends_its_call
    def _create_or_refuse(self, request: WatchRequest) -> None:
        outbox = self._served_outbox
        create_request = request.create_request
        if outbox is None:
            return
        self._count_watches()  # the server may have cancelled some
        if reason := reason_to_refuse(create_request, self._watch_ids) or self._refusal_of(request):
            header = self._current_header()
            outbox.put(
                control_response(header, INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=reason)
            )
        else:
            self._create(self._id_chooser.choose(create_request.watch_id, self._watch_ids), create_request)
        self._on_handled()

    def _on_handled(self) -> None:
        self._is_busy = False
        self._count_watches()
        if not self._is_advancing:
            self._advance()

    def _after(self, step: Callable[[], Awaitable[None]], then: Callable[[], None]) -> None:
        """Run `step` in a task, and then call `then`, unless the stream has ended."""
        if self._served_outbox is not None:
            self._nursery.start_soon(_run_in_order, step, then)

    def _refusal_of(self, request: WatchRequest) -> str:
        reason = self._limit_refusal() or self._reason_to_refuse(request.create_request)
        if reason:
            code = errors.RESOURCE_EXHAUSTED  # a cancelled watch has no code, so use any refusal
            record_refusal(self._stream, "Watch", request.SerializeToString(), Status(code, reason))
        return reason

    def _limit_refusal(self) -> str:
        if self._ticket is None:
            return ""
        total = self._ticket.account.admission.watches + self._extra_watches()
        if has_share(self._ticket.client.watches, total, budgets.WATCHES):
            return ""
        return f"raftd: too many watches: this client exceeds its share of the limit of {budgets.WATCHES}"

    def _wake_writer(self) -> None:
        self._outbox_filled.set()

    @ends_its_call
    def _send_at_once(self, message: Serialized) -> bool:
        if self._is_in_burst:
            return False
        return send_at_once(self._stream, self._pacing, self._with_full_header(message))

    async def _write(self, outbox: Outbox) -> None:
        with suppress(StreamEnded):
            while True:
                await self._outbox_filled.wait()
                self._outbox_filled = trio.Event()
                while len(outbox):
                    await self._pacing.next()
                    messages = [self._with_full_header(message) for message in outbox.next_batch()]
                    await self._stream.send_all(messages)
                    for _ in messages:  # dequeued only now, or `_send_at_once` could overtake them
                        outbox.take()
                    self._outbox_shrank.unpark_all()
                    self._on_sent()
                    self._advance()
        self._nursery.cancel_scope.cancel()  # the client has disconnected

    async def wait_flushed(self) -> None:
        """Wait until all queued responses have been handed to the network, or the stream has ended."""
        while self._served_outbox is not None and len(self._served_outbox):
            await self._outbox_shrank.park()
        await self._stream.idle()

    # Implemented by nodes and proxies.

    def _extra_watches(self) -> int:
        """Return the memory that the server needs in addition to its clients' watches, counted in watches."""
        return 0

    def _with_full_header(self, message: Serialized) -> Serialized:
        """Return a queued message with its header completed."""
        return message

    @abstractmethod
    def _watched_keys(self) -> Iterable[bytes]:
        """Return the first key of each watch."""

    @abstractmethod
    def _on_requests(self) -> None:
        """Discard cached reads of the store: only requests that arrive together may share one."""

    @abstractmethod
    def _read_store_state(self, request: WatchCreateRequest, done: Callable[[], None]) -> None:
        """Read whatever current state is needed to create this watch. Call `done`, at once or later."""

    @abstractmethod
    def _reason_to_refuse(self, request: WatchCreateRequest) -> str:
        """Return why this server rejects a watch that is valid by etcd's rules, or ""."""

    @abstractmethod
    def _current_header(self) -> bytes:
        """Return the serialized header for a response that belongs to no watch."""

    @abstractmethod
    def _create(self, watch_id: int, request: WatchCreateRequest) -> None:
        """Start a watch, and notify the client."""

    @abstractmethod
    def _cancel_watch(self, watch_id: int) -> None:
        """Cancel a watch, and notify the client."""

    @abstractmethod
    def _ask_progress(self, done: Callable[[], None]) -> None:
        """Send a progress notification once all of the stream's watches have caught up. Call `done` when the
        next request may follow."""

    @abstractmethod
    def _on_sent(self) -> None:
        """Resume the watches that were paused by backpressure, if there is capacity again."""


async def _run_in_order(step: Callable[[], Awaitable[None]], then: Callable[[], None]) -> None:
    await step()
    then()
