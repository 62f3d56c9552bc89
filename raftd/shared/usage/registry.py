"""Identifies a server's clients, and accounts for their calls."""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from raftd.shared import errors
from raftd.shared.admission.eviction import Candidate, choose_victims
from raftd.shared.admission.lanes import Lanes
from raftd.shared.admission.shares import has_share
from raftd.shared.admission.unsent import ReplyBudget
from raftd.shared.errors import Status
from raftd.shared.limits import PROXY_METADATA
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.refusal_log import RefusalLog
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Method
from raftd.shared.usage import limits
from raftd.shared.usage.audit_log import CHANGES, AuditLog, Caller
from raftd.shared.usage.client import (
    CERTIFICATE,
    CONNECTION,
    PROXY,
    USER,
    Client,
    address_of,
    host_of,
    limit_reached,
)
from raftd.shared.usage.operations import first_keys, is_read, logged_range
from raftd.shared.usage.samples import PrefixSamples
from raftd.shared.usage.slow_log import UNARY_REQUEST_S, SlowLog, milliseconds

if TYPE_CHECKING:
    from raftd.shared.admission.batches import StreamMeter

_SLOW_BY_DESIGN: Final = frozenset({"Defragment", "Hash", "HashKV", "Sizes"})
_OTHERS: Final = "other clients"


def _no_user(call: Call) -> str | None:
    return ""


class Clients:
    """The clients of one node or proxy. `run` must be running. Times are those of `time.monotonic`."""

    def __init__(self, slow_s: float = UNARY_REQUEST_S, audit_log: Path | None = None) -> None:
        self.user_of: Callable[[Call], str | None] = _no_user
        """Returns the name of a call's verified user: empty if it has none, None if that is not known yet."""
        self.load: Callable[[], dict[str, object]] = dict
        """Returns what the server is busy with, for the line of a slow request."""
        self.connections: list[Callable[[], Iterable[Candidate]]] = []
        """For each listening server, a function that returns its open connections."""
        self.by_name: dict[str, Client] = {}
        self.epoch = 0
        """A connection may cache its client until this changes: with each window, and when the users
        change."""
        self.counted_since = self._window_began = time.monotonic()
        self.lanes = Lanes()
        self.replies = ReplyBudget()
        self.samples = PrefixSamples()
        self.slow = SlowLog("slow request", slow_s)
        self.audit = None if audit_log is None else AuditLog(audit_log)
        self.meters: dict[StreamMeter, None] = {}
        self.streams = 0
        self.watches = 0
        self.refusals = 0
        self.evicted = 0
        self._evictions = RefusalLog()

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.replies.run)
            if self.audit is not None:
                nursery.start_soon(self.audit.run)
            while True:
                await trio.sleep(limits.WINDOW_S)
                self.next_window()

    def next_window(self) -> None:
        now = time.monotonic()
        self.forget_callers()
        self.counted_since, self._window_began = self._window_began, now
        self.by_name = {name: client for name, client in self.by_name.items() if client.next_window()}
        self.samples.next_window()
        for meter in list(self.meters):
            meter.expire(now)
        self.lanes.expire(now)

    # Identity.

    def forget_callers(self) -> None:
        """Make connections identify their next calls again."""
        self.epoch += 1

    def identify(self, call: Call) -> bool:
        """Set `call.client`. Return False if further calls with the same credentials may get another one."""
        user = self.user_of(call)
        call.client = self.named(user or "", call.identity, call.peer, PROXY_METADATA in call.metadata)
        return user is not None

    def named(self, user: str, identity: Identity | None, peer: str, claims_proxy: bool = False) -> Client:
        """Return the client with these credentials. A claim to be a proxy counts only where there are no
        client certificates."""
        address = address_of(peer)
        if user:
            name = USER + user
        elif claims_proxy and (identity is None or not identity.name):
            name = PROXY + host_of(address)
        else:
            name = name_of(identity) or CONNECTION + address
        name = name[: limits.NAME_CHARACTERS]
        if name not in self.by_name and len(self.by_name) >= limits.MAX_CLIENTS:
            name = _OTHERS
        client = self.by_name.get(name)
        if client is None:
            client = self.by_name[name] = Client(name, self)
        client.address = address
        return client

    def identify_again(self, call: Call) -> None:
        """Move a call in flight to its user, whose credentials have just been verified."""
        self._count(call, -1)
        call.client.calls = max(0, call.client.calls - 1)
        self.identify(call)
        call.client.calls += 1
        self._count(call, 1)

    # Calls.

    def check_stream(self, client: Client) -> None:
        """Raise Status if the client may not open another stream, or wait for another lock."""
        if not (client.is_proxy or has_share(client.streams, self.streams, limits.MAX_STREAMS)):
            raise limit_reached(f"{limits.MAX_STREAMS} open streams")

    def began(self, call: Call) -> None:
        """Record the start of an identified call."""
        call.began_at = call.admitted_at = time.monotonic()
        call.client.calls += 1
        self._count(call, 1)

    def ended(self, call: Call, request: bytes, now: float) -> None:
        """Record the end of a call, which has its reply or status. `request` is empty for a stream."""
        self._count(call, -1)
        client, status, operation = call.client, call.status, call.method.name
        reply_bytes = 0 if call.reply is None else len(call.reply)
        client.received_bytes += len(request)
        client.sent_bytes += reply_bytes
        is_refused = status is not None and errors.is_refusal(status)
        if status is not None and is_refused:
            self.refused(client, self.caller_of(call), operation, request, status)
        elif (
            self.audit is not None
            and operation in CHANGES
            and not (reply_bytes > limits.LARGE_REPLY_BYTES and is_read(operation, request))
        ):
            self.audit.add(self.caller_of(call), operation, request, status or bytes(call.reply or b""))
        self.samples.countdown -= 1
        if self.samples.countdown <= 0:
            self.samples.add(client.name, operation, request, reply_bytes, is_refused)
        if now - call.began_at > self.slow.threshold_s and not (call.is_long or operation in _SLOW_BY_DESIGN):
            fields: dict[str, object] = {"request_bytes": len(request), "reply_bytes": reply_bytes}
            if status is not None:
                fields["error"] = status.text
            if call.reading_s:
                fields["reading_ms"] = milliseconds(call.reading_s)
            self.log_slow(call, operation, request, (call.began_at, min(call.admitted_at, now), now), fields)

    def _count(self, call: Call, sign: int) -> None:
        if call.is_long:
            call.client.streams += sign
            self.streams += sign
        else:
            call.client.in_flight += sign

    def refused(self, client: Client, caller: Caller, operation: str, request: bytes, status: Status) -> None:
        """Record a request that was refused for its credentials, its permissions or a limit."""
        client.refusals += 1
        self.refusals += 1
        if self.audit is not None:
            self.audit.add(caller, operation, request, status)

    def caller_of(self, call: Call) -> Caller:
        identity = call.identity
        return Caller(call.client.user, "" if identity is None else identity.name, address_of(call.peer))

    def log_slow(
        self,
        call: Call,
        operation: str,
        request: bytes,
        times: tuple[float, float, float],
        fields: dict[str, object],
    ) -> None:
        """Log a slow request of a call or stream, given when it arrived, was admitted, and ended."""
        if self.slow.is_due(call.client.name):
            began_at, admitted_at, ended_at = times
            line: dict[str, object] = {
                "client": call.client.name,
                "address": address_of(call.peer),
                "operation": operation,
                **logged_range(first_keys(operation, request)),
                "queued_ms": milliseconds(admitted_at - began_at),
                "executing_ms": milliseconds(ended_at - admitted_at),
                **fields,
                "client_in_flight": call.client.in_flight,
                **self.load(),
            }
            self.slow.write(ended_at - began_at, line)

    # Connections.

    def open_connections(self) -> list[Candidate]:
        return [candidate for connections in self.connections for candidate in connections()]

    def evict_connections(self) -> bool:
        """Close some connections of the client that has the most. Return False if there is no such client."""
        candidates = [it for it in self.open_connections() if not it.owner.startswith(PROXY)]
        victims = choose_victims(candidates)
        if not victims:
            return False
        owner = victims[0].owner
        for victim in victims:
            victim.connection.evict()
        self.evicted += len(victims)
        self._evictions.report("connections closed: this client has too many", client=owner)
        return True


def is_long(method: Method) -> bool:
    """See `Call.is_long`."""
    return method.is_stream or method.name in ("Lock", "Campaign")


def name_of(identity: Identity | None) -> str:
    """Return the name of the client that has this certificate; empty if there is none."""
    if identity is None or not identity.name:
        return ""
    return (PROXY if identity.role is Role.PROXY else CERTIFICATE) + identity.name
