"""Builds serialized WatchResponses. An event is serialized once for all its watchers, and the per-watcher
fields are encoded around it by hand."""

from typing import Final

from raftd.shared.encoding.protobuf_wire import varint
from raftd.shared.http2.chunks import Chunks, Serialized, pieces_of
from raftd.shared.session.fast_codec import header_only

_WATCH_ID_TAG: Final = b"\x10"  # field 2, varint: `WatchResponse.watch_id`
_FRAGMENT: Final = b"\x38\x01"  # field 7, true: `WatchResponse.fragment`
_EVENTS_TAG: Final = b"\x5a"  # field 11, length-delimited: `WatchResponse.events`
_NOT_COPIED_BYTES: Final = 1 << 16
"""Events this large are not copied into one buffer with their header: a deletion may produce hundreds of
megabytes."""


def signed_varint(value: int) -> bytes:
    """Encode an int64; a negative one as its two's complement."""
    return varint(value & 0xFFFF_FFFF_FFFF_FFFF)


def event_field(event: bytes) -> bytes:
    """Return a serialized Event as an element of `WatchResponse.events`."""
    return _EVENTS_TAG + varint(len(event)) + event


def events_response(revision: int, watch_id: int, events: Serialized, *, more: bool = False) -> Serialized:
    """Return a response with events encoded by `event_field`; `more` marks a fragment that is not the last.
    Its header has only the revision, and `Headers` adds the rest."""
    watch = _WATCH_ID_TAG + signed_varint(watch_id) if watch_id else b""
    begin = header_only(revision) + watch + (_FRAGMENT if more else b"")
    if isinstance(events, bytes) and len(events) < _NOT_COPIED_BYTES:
        return begin + events
    return Chunks([begin, *pieces_of(events)])
