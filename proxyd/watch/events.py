"""Events received from a node, and the WatchResponses built from them for many clients.

An event is serialized once with and once without its previous value, however many clients receive it. The
per-client fields are added around it.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from raftd.serving.frontend.watch_rules import PLAIN, EventOptions
from raftd.shared.encoding.protobuf_wire import spans_of
from raftd.shared.http2.chunks import Serialized, joined
from raftd.shared.limits import WATCH_FRAGMENT_BYTES
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchResponse

_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


_Variant = tuple[bool, bool, bool, int]
"""no_put, no_delete and prev_kv, and the first revision that is wanted."""


class Part:
    """The events of one response from a node, and their serialized forms."""

    __slots__ = ("_encoded", "events", "first", "last", "size_bytes")

    def __init__(self, response: WatchResponse, options: EventOptions = PLAIN) -> None:
        """`response` has no other fields than events, and `options` are those of the watch that got them."""
        self.events = response.events
        self.first: int = self.events[0].kv.mod_revision
        self.last: int = self.events[-1].kv.mod_revision
        encoded = response.SerializeToString()
        self.size_bytes = len(encoded)
        self._encoded: dict[_Variant, bytes] = {self._cache_key(0, options): encoded}

    def _cache_key(self, since: int, options: EventOptions) -> _Variant:
        return options.no_put, options.no_delete, options.prev_kv, max(since, self.first)

    def encoded(self, since: int, options: EventOptions) -> bytes:
        """Return the events from revision `since` on that pass the filters, as a serialized WatchResponse
        without other fields."""
        if self.last < since:
            return b""
        variant = self._cache_key(since, options)
        encoded = self._encoded.get(variant)
        if encoded is None:
            no_put, no_delete, prev_kv, _ = options
            events = [
                event if prev_kv or not event.HasField("prev_kv") else Event(type=event.type, kv=event.kv)
                for event in self.events
                if event.kv.mod_revision >= since
                and not (no_delete if event.type == Event.DELETE else no_put)
            ]
            encoded = self._encoded[variant] = WatchResponse(events=events).SerializeToString()
        return encoded

    def forget_encoded(self) -> None:
        self._encoded.clear()


class EventBatch:
    """Events of one range in revision order, with every revision complete. `parts` are the fragments in which
    the events arrived. Events before the revision `since` are left out."""

    __slots__ = ("_parts", "first", "last", "size_bytes")

    def __init__(self, parts: Sequence[Part], since: int = 0) -> None:
        self._parts = parts
        self.size_bytes = sum([part.size_bytes for part in parts])
        self.first = max(since, parts[0].first)
        self.last = parts[-1].last

    def since(self, revision: int) -> EventBatch | None:
        """Return the events from a revision on, if there are any."""
        if self.first >= revision:
            return self
        return EventBatch(self._parts, revision) if self.last >= revision else None

    def encoded(self, since: int, options: EventOptions) -> Sequence[bytes]:
        """Return the events from revision `since` on that pass the filters, as serialized WatchResponses
        without other fields. With `fragment`, each fits into one fragment, unless it is a single event."""
        responses: list[bytes] = []
        for part in self._parts:
            encoded = part.encoded(max(since, self.first), options)
            if options.fragment and len(encoded) > WATCH_FRAGMENT_BYTES:
                spans = spans_of(encoded, 0, len(encoded), WATCH_FRAGMENT_BYTES)
                responses += [encoded[span.start : span.end] for span in spans]
            elif encoded:
                responses.append(encoded)
        return responses

    def forget_encoded(self) -> None:
        """Drop the serialized events once all current watches have them. The few later watches serialize them
        again."""
        for part in self._parts:
            part.forget_encoded()


class Fragments:
    """Reassembles the events that a node sends in fragments. A revision may have very many events, and other
    work can run between fragments. `options` are the filters that the node applies."""

    def __init__(self, options: EventOptions) -> None:
        self._options = options
        self._parts: list[Part] = []

    @property
    def is_incomplete(self) -> bool:
        return bool(self._parts)

    def add(self, response: WatchResponse) -> EventBatch | None:
        """Consume a response with events. Return the batch once its last fragment has arrived."""
        is_last = not response.fragment
        for field in ("header", "watch_id", "fragment"):
            response.ClearField(field)
        self._parts.append(Part(response, self._options))
        if not is_last:
            return None
        batch, self._parts = EventBatch(self._parts), []
        return batch

    def prepare(self, options: Iterable[EventOptions]) -> None:
        """Serialize the last fragment for watches with these options. Otherwise all fragments would be
        serialized in one step, when the batch is delivered."""
        for watch_options in options:
            self._parts[-1].encoded(0, watch_options)


def is_whole(since: int, compacted_revision: int, *, prev_kv: bool) -> bool:
    """True if a compaction leaves all that a watch needs from revision `since` on. The events of the
    compacted revision itself survive, but not their previous values."""
    return since > compacted_revision if prev_kv else since >= compacted_revision


@lru_cache(maxsize=16)
def encoded_header(cluster_id: int, member_id: int, revision: int, raft_term: int) -> bytes:
    """Return a serialized WatchResponse that has only this header."""
    header = ResponseHeader(
        cluster_id=cluster_id, member_id=member_id, revision=revision, raft_term=raft_term
    )
    return WatchResponse(header=header).SerializeToString()


def events_responses(
    header: bytes, watch_id: bytes, encoded: Sequence[bytes], fragment_bytes: int | None
) -> list[Serialized]:
    """Return one message or, with `fragment_bytes`, as many as needed to keep each at about that size.

    `header` and `watch_id` are serialized WatchResponses with only that field; protobuf merges concatenated
    messages. Large messages share `encoded`, because copying a huge revision would block the event loop.
    """
    if fragment_bytes is None:
        return [joined((header, watch_id, *encoded))]
    parts: list[list[bytes]] = [[]]
    size_bytes = 0
    for event in encoded:
        if parts[-1] and size_bytes + len(event) > fragment_bytes:
            parts.append([])
            size_bytes = 0
        parts[-1].append(event)
        size_bytes += len(event)
    return [
        *(joined((header, watch_id, _FRAGMENT, *part)) for part in parts[:-1]),
        joined((header, watch_id, *parts[-1])),
    ]
