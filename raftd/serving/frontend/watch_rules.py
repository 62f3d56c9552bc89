"""The rules of etcd's Watch protocol that nodes and proxies share."""

from collections.abc import Container
from typing import Final, NamedTuple, NoReturn

from raftd.serving.admission.admission import record_refusal
from raftd.shared import errors
from raftd.shared.encoding.protobuf_wire import encoded
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest
from raftd.shared.session.fast_codec import header_only
from raftd.shared.transport.stream import ServedStream

METHOD: Final = "/etcdserverpb.Watch/Watch"
"""The method's path, for log events."""
INVALID_WATCH_ID: Final = -1
"""The watch id of a response that refers to no watch, or to all watches on the stream."""

EMPTY_RANGE_TEXT: Final = "mvcc: watcher range is empty"
DUPLICATE_ID_TEXT: Final = "mvcc: duplicate watch ID provided on the WatchStream"

# The field numbers of `WatchResponse`.
_WATCH_ID: Final = 2
_CREATED: Final = 3
_CANCELED: Final = 4
_COMPACT_REVISION: Final = 5
_CANCEL_REASON: Final = 6

_NO_PUT: Final = WatchCreateRequest.NOPUT
_NO_DELETE: Final = WatchCreateRequest.NODELETE


class EventOptions(NamedTuple):
    """A watch's event filters and format. Watches with equal options share their serialized messages."""

    no_put: bool = False
    no_delete: bool = False
    prev_kv: bool = False
    fragment: bool = False


PLAIN: Final = EventOptions()
"""The options of a watch without filters, previous values or fragments."""


def event_options(request: WatchCreateRequest) -> EventOptions:
    filters = request.filters[:]
    return EventOptions(_NO_PUT in filters, _NO_DELETE in filters, request.prev_kv, request.fragment)


def reason_to_refuse(request: WatchCreateRequest, ids: Container[int]) -> str:
    """Return why a watch cannot be created on a stream with these watch `ids`, or "". The texts and the order
    of the checks are etcd's."""
    if request.start_revision < 0:
        return errors.COMPACTED.text
    if request.range_end not in (b"", b"\0") and (request.key or b"\0") >= request.range_end:
        return EMPTY_RANGE_TEXT
    if request.watch_id != 0 and request.watch_id in ids:
        return DUPLICATE_ID_TEXT
    return ""


def refusal_text(status: Status) -> str:
    """Format an error as etcd's cancel reason for an unauthorized watch. The Go client matches on it to
    decide whether to log in again."""
    name = CODE_NAMES[status.code].title().replace("_", "")
    return f"rpc error: code = {name} desc = {status.text}"


PERMISSION_DENIED_REASON: Final = refusal_text(errors.PERMISSION_DENIED_ERROR.status())


def refusal_of(reason: str) -> Status:
    """Parse a cancel reason back into a Status; the inverse of `refusal_text`."""
    _, _, text = reason.partition(" desc = ")
    statuses = [Status(code, text) for code in range(len(CODE_NAMES))]
    return next(
        (status for status in statuses if refusal_text(status) == reason),
        Status(errors.INVALID_ARGUMENT, reason),
    )


async def refuse_watches(stream: ServedStream, reason: Status) -> NoReturn:
    """Reject every request on a raw watch stream with `reason`, until the requests end (StreamEnded). A
    transient `reason` ends the stream instead, because clients resume their watches after a stream error, but
    not after a cancellation."""
    if reason.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED, errors.RESOURCE_EXHAUSTED):
        raise Status(errors.UNAVAILABLE, reason.text)
    response = control_response(
        header_only(0), INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=refusal_text(reason)
    )
    while True:
        requests = await stream.receive_all()
        for request in requests:
            record_refusal(stream, "Watch", request, reason)
        await stream.send_all([response] * len(requests))


class WatchIds:
    """Chooses the ids of one stream's watches."""

    def __init__(self) -> None:
        self._next = 0

    def choose(self, wanted: int, taken: Container[int]) -> int:
        """Return `wanted`, or the next free id if it is 0."""
        if wanted != 0:
            return wanted
        while self._next in taken:
            self._next += 1
        self._next += 1
        return self._next - 1


def control_response(
    header: bytes,
    watch_id: int,
    *,
    created: bool = False,
    canceled: bool = False,
    compact_revision: int = 0,
    cancel_reason: str = "",
) -> bytes:
    """Return a serialized response without events. With no flags set, it is a progress notification.

    `header` is a serialized response that has only a header, to which the other fields are appended.
    """
    return header + encoded(
        [
            (_WATCH_ID, watch_id),
            (_CREATED, int(created)),
            (_CANCELED, int(canceled)),
            (_COMPACT_REVISION, compact_revision),
            (_CANCEL_REASON, cancel_reason.encode()),
        ]
    )
