"""Names a server's clients, and records their calls for `top`, the slow log and the audit log."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftd.serving.usage.audit_log import ACCESS_CHANGES, CHANGES, AuditLog, Caller, log_access_change
from raftd.serving.usage.client import CERTIFICATE, CONNECTION, PROXY, USER, Client, address_of, host_of
from raftd.serving.usage.operations import LOGGED_BYTES, first_keys, is_read, logged_range
from raftd.serving.usage.samples import PrefixSamples
from raftd.serving.usage.slow_log import UNARY_REQUEST_S, RateLimitedLog, SlowLog, milliseconds
from raftd.shared import budgets, errors
from raftd.shared.errors import Status
from raftd.shared.metadata import PROXY_METADATA
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.transport.call import Call

WINDOW_S: Final = 5.0
"""The interval of `Clients.next_window`. Rates cover the current window and the one before it."""

_SLOW_BY_DESIGN: Final = frozenset({"Defragment", "FinishCompaction", "Hash", "HashKV", "Sizes"})
_OTHERS: Final = "other clients"
CLIENTS_MAX: Final = 4 * budgets.STREAMS
"""Further clients are counted together."""


class Clients:
    """The clients of one node or proxy. Times are those of `time.monotonic`.

    `user_of` returns the name of a call's verified user: empty if it has none, None if that is not known yet.
    `load` returns what the server is busy with, for the line of a slow request.
    """

    def __init__(
        self,
        slow_s: float = UNARY_REQUEST_S,
        audit_log: Path | None = None,
        load: Callable[[], dict[str, object]] = lambda: {},
    ) -> None:
        self.user_of: Callable[[Call], str | None] = lambda call: ""
        self._load = load
        self.by_name: dict[str, Client] = {}
        self.epoch = 0
        """A connection may cache its client until this changes: with each window, and when the users
        change."""
        self.counted_since = self._window_began = time.monotonic()
        self.samples = PrefixSamples()
        self.slow = SlowLog("slow request", slow_s)
        self._denials = RateLimitedLog("call denied")
        self.audit = None if audit_log is None else AuditLog(audit_log)
        self.refusals = 0

    def next_window(self) -> None:
        self.forget_callers()
        self.counted_since, self._window_began = self._window_began, time.monotonic()
        self.by_name = {name: client for name, client in self.by_name.items() if client.next_window()}
        self.samples.next_window()

    def forget_callers(self) -> None:
        """Make connections identify their next calls again."""
        self.epoch += 1

    def named(self, user: str, call: Call) -> Client:
        """Return the client of a call by this user. A claim to be a proxy counts only where there are no
        client certificates."""
        address = address_of(call.peer)
        name = USER + user if user else name_of(call.identity)
        if not name:
            name = PROXY + host_of(address) if PROXY_METADATA in call.metadata else CONNECTION + address
        name = name[:LOGGED_BYTES]
        if name not in self.by_name and len(self.by_name) >= CLIENTS_MAX:
            name = _OTHERS
        client = self.by_name.get(name)
        if client is None:
            client = self.by_name[name] = Client(name)
        client.address = address
        return client

    def on_ended(self, client: Client, call: Call) -> None:
        """Record a call that has its reply or status."""
        request, status, operation = call.request or b"", call.status, call.method.name
        reply_bytes = 0 if call.reply is None else len(call.reply)
        client.received_bytes += len(request)
        client.sent_bytes += reply_bytes
        is_refused = status is not None and errors.is_refusal(status)
        if status is not None and is_refused:
            self.on_refused(client, call, operation, request, status)
        elif (
            self.audit is not None
            and operation in CHANGES
            and not (reply_bytes > budgets.SMALL_BYTES and is_read(operation, request))
        ):
            self.audit.add(caller_of(client, call), operation, request, status or bytes(call.reply or b""))
        if operation in ACCESS_CHANGES:
            log_access_change(caller_of(client, call), operation, request, status or bytes(call.reply or b""))
        self.samples.countdown -= 1
        if self.samples.countdown <= 0:
            self.samples.add(client.name, operation, request, reply_bytes, is_refused)

    def on_refused(self, client: Client, call: Call, operation: str, request: bytes, status: Status) -> None:
        """Record a request that was refused for its credentials, its permissions or a limit."""
        self.count_refusal(client, call, operation, request, status)
        # Limits show in the metrics, and a client whose token has expired just logs in again.
        is_denial = status.code != errors.RESOURCE_EXHAUSTED and not errors.INVALID_AUTH_TOKEN.matches(status)
        if is_denial and self._denials.is_due(client.name):
            line: dict[str, object] = {
                "client": client.name,
                "address": address_of(call.peer),
                "operation": operation,
                **logged_range(first_keys(operation, request)),
                "reason": status.text[:LOGGED_BYTES],
            }
            self._denials.warn(line)

    def count_refusal(
        self, client: Client, call: Call, operation: str, request: bytes, status: Status
    ) -> None:
        """Like `on_refused`, for a refusal that has been logged."""
        client.refusals += 1
        self.refusals += 1
        if self.audit is not None:
            self.audit.add(caller_of(client, call), operation, request, status)

    def log_slow(
        self,
        client: Client,
        call: Call,
        operation: str,
        request: bytes,
        times: tuple[float, float, float],
        fields: dict[str, object],
    ) -> None:
        """Log a slow request of a call or stream, given when it arrived, was admitted, and ended."""
        if operation not in _SLOW_BY_DESIGN and self.slow.is_due(client.name):
            began_at, admitted_at, ended_at = times
            line: dict[str, object] = {
                "client": client.name,
                "address": address_of(call.peer),
                "operation": operation,
                **logged_range(first_keys(operation, request)),
                "queued_ms": milliseconds(admitted_at - began_at),
                "executing_ms": milliseconds(ended_at - admitted_at),
                "request_bytes": len(request),
                **fields,
                "client_in_flight": client.in_flight,
                **self._load(),
            }
            self.slow.write(ended_at - began_at, line)


def caller_of(client: Client, call: Call) -> Caller:
    return Caller(client.user, "" if call.identity is None else call.identity.name, address_of(call.peer))


def name_of(identity: Identity | None) -> str:
    """Return the name of the client that has this certificate; empty if there is none."""
    if identity is None or not identity.name:
        return ""
    return (PROXY if identity.role is Role.PROXY else CERTIFICATE) + identity.name
