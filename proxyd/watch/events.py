"""Events received from a node, and the WatchResponses built from them for many clients.

An event is serialized once with and once without its previous value, however many clients receive it. The
per-client fields are added around it.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from raftd.shared.frontend.watch_rules import PLAIN, EventOptions
from raftd.shared.http2.chunks import Serialized, joined
from raftd.shared.limits import WATCH_FRAGMENT_BYTES
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchResponse

_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


class EventBatch:
    """Events of one range in revision order, with every revision complete. `parts` are the fragments in which
    they arrived, `encoded` the same fragments serialized without other fields, and `options` those of the
    watch that received them."""

    __slots__ = ("_encoded", "_parts", "_size_bytes", "first", "last")

    def __init__(
        self, parts: Sequence[Sequence[Event]], encoded: Sequence[bytes] = (), options: EventOptions = PLAIN
    ) -> None:
        assert all(parts), "a part without events"
        self._parts = parts
        self._size_bytes = sum(map(len, encoded))
        self.first = parts[0][0].kv.mod_revision
        self.last = parts[-1][-1].kv.mod_revision
        self._encoded: dict[tuple[bool, bool, bool, int], Sequence[bytes]] = {}
        if encoded:
            self._encoded[options.no_put, options.no_delete, options.prev_kv, self.first] = encoded

    @property
    def size_bytes(self) -> int:
        if not self._size_bytes:
            self._size_bytes = sum(event.ByteSize() for part in self._parts for event in part)
        return self._size_bytes

    def since(self, revision: int) -> "EventBatch | None":
        """Return the events from a revision on, if there are any."""
        if self.first >= revision:
            return self
        parts = [[event for event in part if event.kv.mod_revision >= revision] for part in self._parts]
        return EventBatch([part for part in parts if part]) if any(parts) else None

    def encoded(self, since: int, options: EventOptions) -> Sequence[bytes]:
        """Return the events from revision `since` on that pass the filters, as serialized WatchResponses
        without other fields. With `fragment`, each fits into one fragment, unless it is a single event."""
        no_put, no_delete, prev_kv, fragment = options
        variant = no_put, no_delete, prev_kv, max(since, self.first)
        encoded = self._encoded.get(variant)
        if encoded is None:
            parts = [
                [
                    event if prev_kv or not event.HasField("prev_kv") else Event(type=event.type, kv=event.kv)
                    for event in part
                    if event.kv.mod_revision >= since
                    and not (no_delete if event.type == Event.DELETE else no_put)
                ]
                for part in self._parts
            ]
            encoded = [WatchResponse(events=part).SerializeToString() for part in parts if part]
            self._encoded[variant] = encoded
        if fragment and max(map(len, encoded), default=0) > WATCH_FRAGMENT_BYTES:
            events = [event for part in encoded for event in WatchResponse.FromString(part).events]
            return [WatchResponse(events=[event]).SerializeToString() for event in events]
        return encoded

    def forget_encoded(self) -> None:
        """Drop the serialized events once all current watches have them. The few later watches serialize them
        again."""
        self._encoded.clear()


class Fragments:
    """Reassembles the events that a node sends in fragments. A revision may have very many events, and other
    work can run between fragments. `options` are the filters that the node applies."""

    def __init__(self, options: EventOptions) -> None:
        self._options = options
        self._parts: list[Sequence[Event]] = []
        self._encoded: list[bytes] = []

    def add(self, response: WatchResponse) -> EventBatch | None:
        """Consume a response with events. Return the batch once its last fragment has arrived."""
        is_last = not response.fragment
        for field in ("header", "watch_id", "fragment"):
            response.ClearField(field)
        self._parts.append(response.events)
        self._encoded.append(response.SerializeToString())
        if not is_last:
            return None
        batch = EventBatch(self._parts, self._encoded, self._options)
        self._parts, self._encoded = [], []
        return batch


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
    messages.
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
        *(b"".join((header, watch_id, _FRAGMENT, *part)) for part in parts[:-1]),
        b"".join((header, watch_id, *parts[-1])),
    ]
