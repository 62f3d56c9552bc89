"""The overload layer of a client port (raftd/README.md).

gRPC and HTTP calls arrive at `ClientAccount.admit`, and the batches of session streams at
`raftd.serving.admission.batches`. Both become tickets for `FairAdmission.admit`.
"""

import math
import time
from collections.abc import Callable, Mapping
from typing import Final, cast

import trio

from raftd.serving.admission.eviction import Candidate, choose_victims
from raftd.serving.admission.lanes import Lanes, Ticket, queue_is_full
from raftd.serving.admission.operation_counts import durations_by_method
from raftd.serving.admission.shares import has_share, limit_reached
from raftd.serving.admission.unsent import Holder, UnsentBytes, too_many_unread
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.serving.transport.admission import Account, Admission, Connection
from raftd.serving.transport.call_counters import Traffic
from raftd.serving.usage.client import CONNECTION, HOST, NOBODY, PROXY, Client, address_of, host_of
from raftd.serving.usage.operations import is_read
from raftd.serving.usage.registry import WINDOW_S, Clients, name_of
from raftd.serving.usage.slow_log import milliseconds
from raftd.serving.usage.top import top
from raftd.shared import budgets, errors
from raftd.shared.errors import Status
from raftd.shared.pb.usage_pb2 import TopResponse
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised
from raftd.shared.transport.call import Call, Metadata
from raftd.shared.transport.stream import ServedStream

UNREAD_PER_CLIENT_BYTES_MAX: Final = 2 * budgets.BUFFER_BYTES
"""A client with more unread replies is refused."""


class FairAdmission(Admission):
    """The admission of one node or proxy. `run` must be running."""

    def __init__(self, clients: Clients | None = None, unsent: UnsentBytes | None = None) -> None:
        self.clients = clients or Clients()
        self.unsent = unsent or UnsentBytes()
        self.lanes = Lanes()
        self.traffic = Traffic()
        """The client port's counters, which its gRPC server and its gateway must be given."""
        self.durations_of = durations_by_method(self.traffic)
        self.accounts: dict[ClientAccount, None] = {}
        """The accounts of the open connections."""
        self.sweeps: dict[Callable[[float], None], None] = {}
        """Called after each window, with the time of `time.monotonic`."""
        self.streams = 0
        self.watches = 0
        self.evicted = 0
        self._evictions = RefusalLog()

    def open(self, connection: Connection) -> Account:
        account = ClientAccount(self, connection)
        self.accounts[account] = None
        return account

    def admit(self, ticket: Ticket) -> None:
        """Start or refuse requests, now or in their client's turn. The owner must call `release`."""
        client = ticket.client
        client.calls += ticket.count
        client.in_flight += ticket.count
        # Small replies and replies to writes are queued even beyond the budget, so only this refusal bounds
        # them.
        if client.unsent_bytes > UNREAD_PER_CLIENT_BYTES_MAX and ticket.default_lane is not None:
            ticket.refuse(too_many_unread())
        else:
            self.lanes.admit(ticket)

    def release(self, ticket: Ticket, now: float) -> None:
        ticket.client.in_flight -= ticket.count
        self.lanes.release(ticket, now)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.unsent.run)
            if self.clients.audit is not None:
                start_supervised(nursery, self.clients.audit.run)
            while True:
                await trio.sleep(WINDOW_S)
                self.next_window()

    def next_window(self) -> None:
        self.clients.next_window()
        now = time.monotonic()
        for sweep in [*self.sweeps, self.lanes.expire]:
            sweep(now)

    def top(self, rows: int = 0, reports: Mapping[str, TopResponse] | None = None) -> TopResponse:
        """See `raftd.serving.usage.top`."""
        return top(self.clients, [account.owner() for account in self.accounts], rows, reports)

    def evict_connections(self) -> bool:
        """Close some connections of the client that has the most."""
        candidates = [
            Candidate(account.connection, account.owner(), account.used_at) for account in self.accounts
        ]
        victims = choose_victims(
            [candidate for candidate in candidates if not candidate.owner.startswith(PROXY)]
        )
        for victim in victims:
            victim.connection.evict()
        if victims:
            self.evicted += len(victims)
            self._evictions.report("connections closed: this client has too many", client=victims[0].owner)
        return bool(victims)


class ClientAccount(Holder):
    """One connection of a client. A proxy's connection stays the proxy's, whichever user calls on it."""

    def __init__(self, admission: FairAdmission, connection: Connection) -> None:
        super().__init__(admission.unsent, connection)
        self.admission = admission
        self.used_at = -math.inf
        self._clients = admission.clients
        self._caller: Client = NOBODY
        self._caller_metadata: Metadata | None = None
        self._caller_epoch = 0
        """A cache: while `Clients.epoch` equals `_caller_epoch`, calls with `_caller_metadata` belong to
        `_caller`."""
        self._uploader = Client("incomplete requests")
        """A stand-in client, which is charged for the requests that are still arriving on this connection."""

    def admit(self, call: Call) -> None:
        admission = self.admission
        client = self.identify(call)
        call.ticket = ticket = CallTicket(self, client, call)
        self.used_at = ticket.began_at
        if not call.method.is_long:
            admission.admit(ticket)
            return
        may_open = client.is_proxy or has_share(client.streams, admission.streams, budgets.STREAMS)
        client.calls += 1
        client.streams += 1
        admission.streams += 1
        if may_open:
            call.execute()
        else:
            call.end(limit_reached(f"{budgets.STREAMS} open streams"))

    def release(self, call: Call) -> bool:
        if (ticket := ticket_of(call)) is None:
            return True
        client = ticket.client
        now = time.monotonic()
        if ticket.was_deferred:
            self.unsent.forget(self, ticket)
        elif call.reply is not None and (size_bytes := len(call.reply)) > budgets.SMALL_BYTES:
            client.demanding_at = now
            if (
                not self.has_capacity(size_bytes)
                and call.ended_by is None
                and is_read(call.method.name, call.request or b"")
            ):
                self.admission.lanes.release(ticket, now)
                ticket.defer(size_bytes)
                return False
        call.ticket = None  # break the reference cycle
        self._clients.on_ended(client, call)
        if call.method.is_long:
            client.streams -= 1
            self.admission.streams -= 1
            return True
        self.admission.release(ticket, now)
        if call.status is None and ticket.durations is not None:
            ticket.durations.observe(now - ticket.began_at)
        if now - ticket.began_at > self._clients.slow.threshold_s:
            ticket.log_slow(now)
        return True

    def on_refused(self, call: Call, status: Status) -> None:
        if errors.is_refusal(status):
            client = self._clients.named(self.client.user, call)
            self._clients.count_refusal(client, call, call.method.name, b"", status)

    def count_messages(self, call: Call, received_bytes: int, sent_bytes: int) -> None:
        client = client_of(call)
        client.received_bytes += received_bytes
        client.sent_bytes += sent_bytes

    def count_received(self, change_bytes: int) -> None:
        # A request's client is known only once it is complete, so each connection has its own share.
        lanes = self.admission.lanes
        lanes.count_queued(self._uploader, change_bytes)
        held_bytes = self._uploader.queued_bytes
        if change_bytes > 0 and not has_share(held_bytes, lanes.queued_bytes, budgets.BUFFER_BYTES):
            raise queue_is_full()

    def on_dropped(self, status: Status) -> None:
        self.client.refusals += 1
        self._clients.refusals += 1

    def close(self) -> None:
        self.admission.accounts.pop(self, None)

    def identify(self, call: Call, *, afresh: bool = False) -> Client:
        """Return a call's client, which is cached while the connection's calls have the same metadata."""
        clients = self._clients
        if (
            afresh
            or call.received_metadata is not self._caller_metadata
            or clients.epoch != self._caller_epoch
        ):
            user = clients.user_of(call)
            self._caller = clients.named(user or "", call)
            self._caller_epoch = clients.epoch
            self._caller_metadata = None if user is None else call.received_metadata
            if not self.client.is_proxy:
                self.belongs_to(self._caller)
        return self._caller

    def owner(self) -> str:
        """Return whom the connection is counted for: its user, else its certificate, else its host."""
        if self.client is NOBODY or self.client.name.startswith(CONNECTION):
            return name_of(self.connection.identity) or HOST + host_of(address_of(self.connection.peer))
        return self.client.name


class CallTicket(Ticket):
    """The ticket of a gRPC or HTTP call. `Call.ticket` refers to it until the call ends."""

    was_deferred = False
    """True once the call has been put off by `defer`."""
    reading_s = 0.0
    """The time that a node has spent reading the store for this call."""

    def __init__(self, account: ClientAccount, client: Client, call: Call) -> None:
        default_lane = account.admission.lanes.of_method.get(call.method.name)
        super().__init__(client, default_lane, 1, 0 if call.request is None else len(call.request))
        self.account = account
        self.call = call
        self.durations = account.admission.durations_of.get(call.method.name)
        """The histogram that the call enters if it succeeds."""

    def start(self) -> None:
        if self.was_deferred:
            self.admitted_at = time.monotonic()
        self.call.execute()

    def refuse(self, status: Status) -> None:
        self.call.end(status)

    def remaining_s(self) -> float:
        return 0.0 if self.call.deadline == math.inf else self.call.deadline - current_time()

    def defer(self, size_bytes: int) -> None:
        """Drop a read's reply, so that the read can be executed again when the reply fits."""
        self.was_deferred = True
        self.admitted_at = math.inf
        self.call.discard_reply()
        self.account.unsent.defer(self.account, self, size_bytes)

    def log_slow(self, now: float) -> None:
        call = self.call
        fields: dict[str, object] = {"reply_bytes": 0 if call.reply is None else len(call.reply)}
        if call.status is not None:
            fields["error"] = call.status.text
        if self.reading_s:
            fields["reading_ms"] = milliseconds(self.reading_s)
        times = self.began_at, min(self.admitted_at, now), now
        clients = self.account.admission.clients
        clients.log_slow(self.client, call, call.method.name, call.request or b"", times, fields)


def ticket_of(call: Call | ServedStream) -> CallTicket | None:
    """Return None for a call of the peer port or of this server itself, and for one that has ended."""
    return cast("CallTicket | None", call.ticket)


def account_of(call: Call | ServedStream) -> ClientAccount | None:
    ticket = ticket_of(call)
    return None if ticket is None else ticket.account


def client_of(call: Call | ServedStream) -> Client:
    ticket = ticket_of(call)
    return NOBODY if ticket is None else ticket.client


def time_as_read(call: Call) -> None:
    """Move a transaction that has turned out to be read-only to the histogram of reads."""
    if (ticket := ticket_of(call)) is not None and ticket.call is call:
        ticket.durations = ticket.account.admission.traffic.read_durations


def identify_again(call: Call) -> None:
    """Move a running call to its user, whose credentials have just been verified."""
    if (ticket := ticket_of(call)) is not None:
        former_client = ticket.client
        ticket.client = ticket.account.identify(call, afresh=True)
        for client, sign in ((former_client, -1), (ticket.client, 1)):
            client.calls = max(0, client.calls + sign)
            if call.method.is_long:
                client.streams += sign
            else:
                client.in_flight += sign


def record_refusal(stream: ServedStream, operation: str, request: bytes, status: Status) -> None:
    """Count and audit a request that was refused without ending its stream."""
    if (ticket := ticket_of(stream)) is not None:
        ticket.account.admission.clients.on_refused(ticket.client, ticket.call, operation, request, status)
