"""The audit log: a JSON line for each change, login and refusal (docs/reference/formats.md).

Requests are parsed and written on a thread, after their replies have been sent, so a slow disk delays nobody.
"""

import fcntl
import json
import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from raftd.serving.usage.operations import LOGGED_BYTES, Keys, as_text, keys_of, parsed
from raftd.shared import budgets, errors
from raftd.shared.errors import Status
from raftd.shared.limits import POLL_S, SHUTDOWN_STEP_S
from raftd.shared.log import get_logger
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import auth_pb2, rpc_pb2

log = get_logger()

ACCESS_CHANGES: Final = frozenset(
    {
        *("AuthEnable", "AuthDisable"),
        *("UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole"),
        *("RoleAdd", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission"),
        *("MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"),
    }
)
"""The operations that also go to the server's own log, with or without an audit log."""
CHANGES: Final = ACCESS_CHANGES | {
    *("Put", "DeleteRange", "Txn", "Compact", "TakeBack", "LeaseGrant", "LeaseRevoke"),
    *("Lock", "Unlock", "Campaign", "Proclaim", "Resign"),
    *("Authenticate", "Alarm", "Defragment", "MoveLeader", "Downgrade"),
}
"""The operations that are recorded even if they succeed, unless they turn out only to read."""
_RECORD_OVERHEAD_BYTES: Final = 512
_GET_ALARMS: Final = rpc_pb2.AlarmRequest.GET
_UNCERTAIN: Final = (
    *(errors.CANCELLED, errors.UNKNOWN, errors.DEADLINE_EXCEEDED),
    *(errors.INTERNAL, errors.UNAVAILABLE),
)
QUEUED_BYTES_MAX: Final = 2 * budgets.CACHE_BYTES
"""Beyond this backlog, records are dropped and counted. The limit is lower on a server with little memory."""


class Caller(NamedTuple):
    """Who made a request; fields that do not apply are empty."""

    user: str
    certificate: str
    address: str


class _Record(NamedTuple):
    time: datetime
    caller: Caller
    operation: str
    request: bytes
    answer: bytes | Status


class AuditLog:
    """Appends to `path`, which is opened for each batch of lines, so that it can be rotated by renaming.
    `dropped` is the total of lost records. `run` must be running."""

    def __init__(self, path: Path) -> None:
        self.dropped = 0
        self._path = path
        self._records: list[_Record] = []
        self._queued_bytes = 0
        self._logged_drops = 0
        """How many of the dropped records the file already reports."""
        self._is_failing = False
        self._arrived = trio.Event()

    def add(self, caller: Caller, operation: str, request: bytes, answer: bytes | Status) -> None:
        """Record a request with its serialized reply or its error."""
        if self._queued_bytes > QUEUED_BYTES_MAX:
            self.dropped += 1
            return
        if isinstance(answer, bytes):
            self._queued_bytes += len(answer)
        self._queued_bytes += _RECORD_OVERHEAD_BYTES + len(request)
        self._records.append(_Record(datetime.now(UTC), caller, operation, request, answer))
        self._arrived.set()

    async def run(self) -> None:
        """Write the records until cancelled, and then those that remain."""
        try:
            while True:
                await self._arrived.wait()
                await trio.sleep(POLL_S)
                await self._flush()
        finally:
            await self._flush()

    async def _flush(self) -> None:
        records, self._records = self._records, []
        self._queued_bytes = 0
        self._arrived = trio.Event()
        total_drops = self.dropped
        if not records:
            return
        finished = trio.Event()
        async with trio.open_nursery() as nursery:
            writing = trio.CancelScope(shield=True)
            nursery.start_soon(_end_write_after_cancellation, writing, finished)
            try:
                with writing:
                    new_drops = total_drops - self._logged_drops
                    await trio.to_thread.run_sync(self._write, records, new_drops, abandon_on_cancel=True)
                self._logged_drops = total_drops
                self._is_failing = False
            except OSError as error:
                self.dropped += len(records)
                if not self._is_failing:
                    log.error("the audit log cannot be written", path=str(self._path), reason=error.strerror)
                self._is_failing = True
            finished.set()

    def _write(self, records: list[_Record], dropped: int) -> None:
        lines = [line for record in records if (line := _line(record)) is not None]
        if dropped:
            lines.insert(0, {"time": lines[0]["time"] if lines else _now(), "dropped": dropped, "keys": []})
        text = "".join([json.dumps(line, separators=(",", ":")) + "\n" for line in lines])
        with open(self._path, "a+b", buffering=0, opener=open_privately) as file:
            with suppress(OSError):  # some network file systems have no locks
                fcntl.flock(file, fcntl.LOCK_EX)  # all proxies of a machine share the file
            size = os.fstat(file.fileno()).st_size
            is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
            data = b"\n" * is_torn + text.encode()
            try:
                while data:
                    data = data[file.write(data) :]
            except OSError:
                file.truncate(size)  # half a line would stop jq
                raise


async def _end_write_after_cancellation(writing: trio.CancelScope, finished: trio.Event) -> None:
    """Give the shielded write a deadline once this task is cancelled. So a stopping server finishes the
    write, but does not wait long for a hung disk."""
    try:
        await finished.wait()
    finally:
        writing.relative_deadline = SHUTDOWN_STEP_S


def open_privately(path: str | Path, flags: int) -> int:
    """An opener for `open` that creates files for their owner only."""
    return os.open(path, flags, 0o600)


def _now() -> str:
    return _timestamp(datetime.now(UTC))


def _timestamp(time: datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def log_access_change(caller: Caller, operation: str, request: bytes, answer: bytes | Status) -> None:
    """Log one of `ACCESS_CHANGES` with the fields of its audit record, unless it has certainly failed."""
    if isinstance(answer, bytes) or _result_of(answer) == "unknown":
        line = _line(_Record(datetime.now(UTC), caller, operation, request, answer)) or {}
        fields = {name: value for name, value in line.items() if value and name != "time"}
        log.always("a change of users, roles or members", **fields)


def _line(record: _Record) -> dict[str, Any] | None:
    """Return a record's fields; None if it was only a read."""
    time, caller, operation, _, answer = record
    request = parsed(operation, record.request)
    reply = parsed(operation, answer, is_reply=True) if isinstance(answer, bytes) else None
    keys = keys_of(operation, request, reply)
    is_refused = isinstance(answer, Status) and errors.is_refusal(answer)
    if not is_refused:
        keys = [entry for entry in keys if entry.operation != "Range"]
        is_read_only_txn = operation == "Txn" and not keys
        only_lists_alarms = operation == "Alarm" and getattr(request, "action", _GET_ALARMS) == _GET_ALARMS
        if is_read_only_txn or only_lists_alarms:
            return None
    line: dict[str, Any] = {"time": _timestamp(time), **caller._asdict(), "operation": operation}
    line |= {"keys": [_fields_of(entry) for entry in keys], **_subjects(operation, request, reply)}
    if isinstance(answer, Status):
        return line | {"result": _result_of(answer), "error": answer.text}
    if isinstance(reply, rpc_pb2.DeleteRangeResponse):
        line["deleted"] = reply.deleted
    if reply is not None and hasattr(reply, "header") and reply.header.revision:
        line["revision"] = reply.header.revision
    return line | {"result": "ok"}


def _result_of(status: Status) -> str:
    if errors.is_refusal(status):
        return "refused"
    is_unknown = status.known_outcome == Outcome.UNKNOWN or (
        status.known_outcome is None and status.code in _UNCERTAIN
    )
    return "unknown" if is_unknown else "failed"


def _fields_of(keys: Keys) -> dict[str, str]:
    fields = {"operation": keys.operation, "key": as_text(keys.key)}
    if keys.range_end:
        fields["range_end"] = as_text(keys.range_end)
    return fields | ({"lease": _hex(keys.lease)} if keys.lease else {})


def _subjects(operation: str, request: Any, reply: Any) -> dict[str, Any]:
    """Return the users, roles, leases and members that a request names. Fields are copied by name, so that no
    password reaches the log."""
    found: dict[str, Any] = {}
    for field, name in (("name", "name"), ("user", "name"), ("role", "role")):
        if isinstance(value := getattr(request, field, None), str):
            found[name] = value[:LOGGED_BYTES]
    if number := getattr(reply, "ID", 0) or getattr(request, "ID", 0) or getattr(request, "targetID", 0):
        found["lease" if operation.startswith("Lease") else "member"] = _hex(number)
    if urls := getattr(request, "peerURLs", ()):
        found["peer_urls"] = list(urls)
    if isinstance(request, rpc_pb2.MemberUpdateRequest) and request.HasField("declaration"):
        found["declared"] = sorted(request.declaration.members)
    if isinstance(reply, rpc_pb2.MemberAddResponse):
        found["member"] = _hex(reply.member.ID)
    if isinstance(request, rpc_pb2.CompactionRequest):
        found["compact_revision"] = request.revision
    if isinstance(request, auth_pb2.AuthRoleGrantPermissionRequest):
        granted = request.perm
        found["permission"] = {0: "read", 1: "write"}.get(granted.permType, "readwrite")
        found["keys"] = [_fields_of(Keys(operation, granted.key, granted.range_end))]
    return found


def _hex(number: int) -> str:
    return f"{number & 0xFFFF_FFFF_FFFF_FFFF:016x}"
