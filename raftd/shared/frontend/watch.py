"""Serves one stream of etcd's Watch service.

One task handles requests, and another sends the messages in the outbox; `SendPacing` paces the writers of all
streams. Messages stay serialized, because one event may go to very many streams.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Container, Iterable
from contextlib import suppress
from typing import Final

import trio

from raftd.shared import budgets, errors
from raftd.shared.admission.admission import account_of, client_of, record_refusal, ticket_of
from raftd.shared.admission.shares import has_share
from raftd.shared.admission.unsent import Backlog
from raftd.shared.errors import Status
from raftd.shared.frontend.backend import Leadership, fail_without_leader, wants_leader
from raftd.shared.frontend.outbox import Outbox
from raftd.shared.frontend.parsing import parse
from raftd.shared.frontend.send_pacing import SendPacing, send_at_once
from raftd.shared.frontend.watch_rules import INVALID_WATCH_ID, WatchIds, control_response, reason_to_refuse
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from raftd.shared.transport.stream import ServedStream, StreamEnded, ends_its_call

REQUESTS_PER_STEP: Final = 16
"""After this many requests that have arrived together, other tasks get to run."""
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
        self._ids = WatchIds()
        self._watch_ids: Collection[int] = ()
        self._counted = 0
        self._is_in_burst = False
        self._filled = trio.Event()
        self._capacity_freed = trio.Event()
        self._served: Outbox | None = None
        """The outbox, while the stream is served."""
        self._outbox_shrank = trio.lowlevel.ParkingLot()
        self._nursery: trio.Nursery

    async def _serve(self, outbox: Outbox, ids: Collection[int]) -> None:
        """Serve until the client disconnects. `ids` is a live view of the current watch ids. Raises
        Status."""
        client, self._watch_ids = client_of(self._stream), ids
        client.watched_keys[self] = self._watched_keys
        self._served = outbox
        try:
            await self._serve_requests(outbox, ids)
        finally:
            del client.watched_keys[self]
            self._watch_ids, self._served = (), None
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
            change = len(self._watch_ids) - self._counted
            self._counted += change
            self._ticket.client.watches += change
            self._ticket.account.admission.watches += change

    async def _serve_requests(self, outbox: Outbox, ids: Container[int]) -> None:
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._write, outbox)
            if wants_leader(self._stream.metadata):
                self._nursery.start_soon(fail_without_leader, self._leadership, self._election_timeout_s)
            # As in etcd, a client that half-closes keeps receiving events until it ends the call.
            with suppress(StreamEnded):
                while True:
                    messages = await self._stream.receive_all()
                    self._on_requests()
                    self._is_in_burst = len(messages) >= BURST_REQUESTS_MIN
                    for number, message in enumerate(messages, 1):
                        if number % REQUESTS_PER_STEP == 0:
                            await trio.lowlevel.checkpoint()
                        if not self.has_capacity:
                            await self._wait_for_capacity()
                        await self._take(parse(WatchRequest, message), outbox, ids)
                        self._count_watches()
                    self._is_in_burst = False

    async def _wait_for_capacity(self) -> None:
        while not self.has_capacity:  # backpressure: the client is not reading its responses
            self._capacity_freed = trio.Event()
            await self._capacity_freed.wait()

    async def _take(self, request: WatchRequest, outbox: Outbox, ids: Container[int]) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                create = request.create_request
                await self._read_store_state(create)
                self._count_watches()  # the server may have cancelled some
                if reason := reason_to_refuse(create, ids) or self._refusal_of(request):
                    header = self._current_header()
                    outbox.put(
                        control_response(
                            header, INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=reason
                        )
                    )
                else:
                    self._create(self._ids.choose(create.watch_id, ids), create)
            case "cancel_request":
                if request.cancel_request.watch_id in ids:  # etcd ignores unknown ids; clients rely on it
                    self._cancel_watch(request.cancel_request.watch_id)
            case "progress_request":
                await self._ask_progress()

    def _refusal_of(self, request: WatchRequest) -> str:
        reason = self._reached_limit() or self._reason_to_refuse(request.create_request)
        if reason:
            code = errors.RESOURCE_EXHAUSTED  # a cancellation has no code; any that means a refusal will do
            record_refusal(self._stream, "Watch", request.SerializeToString(), Status(code, reason))
        return reason

    def _reached_limit(self) -> str:
        if self._ticket is None:
            return ""
        total = self._ticket.account.admission.watches + self._extra_watches()
        if has_share(self._ticket.client.watches, total, budgets.WATCHES):
            return ""
        return f"raftd: too many watches: this client holds too much of the limit of {budgets.WATCHES}"

    def _wake_writer(self) -> None:
        self._filled.set()

    @ends_its_call
    def _send_at_once(self, message: Serialized) -> bool:
        if self._is_in_burst:
            return False
        return send_at_once(self._stream, self._pacing, self._with_full_header(message))

    async def _write(self, outbox: Outbox) -> None:
        with suppress(StreamEnded):
            while True:
                await self._filled.wait()
                self._filled = trio.Event()
                while len(outbox):
                    await self._pacing.next()
                    messages = [self._with_full_header(message) for message in outbox.next_batch()]
                    await self._stream.send_all(messages)
                    for _ in messages:  # only now, or `_send_at_once` could overtake them
                        outbox.take()
                    self._capacity_freed.set()
                    self._outbox_shrank.unpark_all()
                    self._on_sent()
        self._nursery.cancel_scope.cancel()  # the client has disconnected

    async def wait_flushed(self) -> None:
        """Wait until all queued responses have been handed to the network, or the stream has ended."""
        while self._served is not None and len(self._served):
            await self._outbox_shrank.park()
        await self._stream.idle()

    # Implemented by nodes and proxies.

    def _extra_watches(self) -> int:
        """Return the memory that the server needs beside its clients' watches, counted in watches."""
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
    async def _read_store_state(self, request: WatchCreateRequest) -> None:
        """Read whatever current state is needed to create this watch."""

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
    async def _ask_progress(self) -> None:
        """Send a progress notification once all of the stream's watches have caught up."""

    @abstractmethod
    def _on_sent(self) -> None:
        """Resume the watches that were paused by backpressure, if there is capacity again."""
