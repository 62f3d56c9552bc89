"""Rules of etcd's Watch protocol that nodes and proxies apply alike."""

from collections.abc import Container
from contextlib import suppress
from typing import Final, NamedTuple

from raftd.shared import errors
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchResponse
from raftd.shared.transport.stream import ServedStream, StreamEnded

METHOD: Final = "/etcdserverpb.Watch/Watch"
"""For the log."""
INVALID_WATCH_ID: Final = -1
"""Stands where a response is about no watch, or about all of the stream."""

EMPTY_RANGE_TEXT: Final = "mvcc: watcher range is empty"
DUPLICATE_ID_TEXT: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class EventOptions(NamedTuple):
    """Which events a watch is shown, and how. Watches with the same ones share their messages."""

    no_put: bool = False
    no_delete: bool = False
    prev_kv: bool = False
    fragment: bool = False


PLAIN: Final = EventOptions()


def event_options(request: WatchCreateRequest) -> EventOptions:
    no_put, no_delete = request.NOPUT in request.filters, request.NODELETE in request.filters
    return EventOptions(no_put, no_delete, request.prev_kv, request.fragment)


def reason_to_refuse(request: WatchCreateRequest, ids: Container[int]) -> str:
    """Return why a watch cannot be created beside those with `ids`, or nothing. The order of the checks and
    the texts are etcd's."""
    if request.start_revision < 0:
        return errors.COMPACTED.text
    if request.range_end not in (b"", b"\0") and (request.key or b"\0") >= request.range_end:
        return EMPTY_RANGE_TEXT
    if request.watch_id != 0 and request.watch_id in ids:
        return DUPLICATE_ID_TEXT
    return ""


def refusal_text(status: Status) -> str:
    """Return the reason in etcd's words for a caller who may not watch. Go's client compares them, to know if
    it is to sign in again."""
    name = CODE_NAMES[status.code].title().replace("_", "")
    return f"rpc error: code = {name} desc = {status.text}"


MAY_NOT: Final = refusal_text(Status(*errors.PERMISSION_DENIED_ERROR))


def refusal_of(reason: str) -> Status:
    """Return the error that a server's reason for refusing a watch stands for: see `refusal_text`."""
    _, _, text = reason.partition(" desc = ")
    statuses = [Status(code, text) for code in range(len(CODE_NAMES))]
    return next(
        (it for it in statuses if refusal_text(it) == reason), Status(errors.INVALID_ARGUMENT, reason)
    )


async def refuse_watches(stream: ServedStream, reason: Status) -> None:
    """Answer each request for a watch that its caller may not have any, until the client leaves. `stream` is
    that of a raw method. A transient `reason` ends the stream instead: clients resume their watches after
    that, but never one that was canceled."""
    if reason.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED, errors.RESOURCE_EXHAUSTED):
        raise Status(errors.UNAVAILABLE, reason.text)
    response = control_response(
        ResponseHeader(), INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=refusal_text(reason)
    )
    with suppress(StreamEnded):
        while True:
            await stream.send_all([response] * len(await stream.receive_all()))


class WatchIds:
    """Chooses the ids of one stream's watches."""

    def __init__(self) -> None:
        self._next = 0

    def choose(self, wanted: int, taken: Container[int]) -> int:
        """Return `wanted`, or where the client leaves the choice (0) the next id that is not taken."""
        if wanted != 0:
            return wanted
        while self._next in taken:
            self._next += 1
        self._next += 1
        return self._next - 1


def control_response(
    header: ResponseHeader,
    watch_id: int,
    *,
    created: bool = False,
    canceled: bool = False,
    compact_revision: int = 0,
    cancel_reason: str = "",
) -> bytes:
    """Return a serialized response without events. With none of the flags it reports progress."""
    return WatchResponse(
        header=header,
        watch_id=watch_id,
        created=created,
        canceled=canceled,
        compact_revision=compact_revision,
        cancel_reason=cancel_reason,
    ).SerializeToString()
