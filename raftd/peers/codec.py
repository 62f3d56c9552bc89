"""The wire format of Raft's messages: `raftd.core.messages` ↔ the `Batch` of `proto/peer.proto`.

A message is a msgpack array: the number of its kind, then its fields in order. Only the kind and the field
types are checked here; the core validates the contents. A malformed message raises `MalformedMessage` and
never reaches the core.
"""

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import or_
from types import GenericAlias
from typing import Any, Final, get_type_hints

import msgspec
from google.protobuf.message import DecodeError

from raftd.core import messages as raft
from raftd.shared.encoding.protobuf_wire import read_varint, varint
from raftd.shared.pb.peer_pb2 import Batch, HealthReport


class MalformedMessage(Exception):
    """The text says what is wrong with the message."""


_KINDS: Final = (
    raft.RequestVote,
    raft.RequestVoteReply,
    raft.AppendEntries,
    raft.AppendEntriesReply,
    raft.Heartbeat,
    raft.HeartbeatReply,
    raft.ReadIndex,
    raft.ReadIndexReply,
    raft.TimeoutNow,
    raft.LogStart,
    raft.LogEnds,
)
"""A kind's number is its position here, so add new ones at the end."""

_NUMBERS: Final = {kind: number for number, kind in enumerate(_KINDS)}
_TAG: Final = b"\x0a"
"""The protobuf tag of `Batch.messages`."""
_HEALTH_REPORT_TAG: Final = b"\x1a"


def _shape(kind: type[raft.Message]) -> type[msgspec.Struct]:
    """Return the msgspec type for decoding a kind of message: an array that starts with the kind's number."""
    fields = list(get_type_hints(kind).items())
    return msgspec.defstruct(
        kind.__name__, fields, tag=_NUMBERS[kind], array_like=True, forbid_unknown_fields=True
    )


def _decoder(shapes: Iterable[type]) -> msgspec.msgpack.Decoder[list[msgspec.Struct]]:
    messages: Any = GenericAlias(list, (reduce(or_, shapes),))
    return msgspec.msgpack.Decoder(messages)


_KINDS_BY_SHAPE: Final[dict[type, Any]] = {_shape(kind): kind for kind in _KINDS}
_pack: Final = msgspec.msgpack.encode
_messages: Final = _decoder(_KINDS_BY_SHAPE)


def encode(messages: Sequence[raft.Message]) -> bytes:
    """Serialize messages for one receiver as a `Batch`."""
    rows = _pack([(_NUMBERS[type(message)], *message) for message in messages])
    return b"".join((_TAG, varint(len(rows)), rows))


def decode(batch: bytes) -> list[raft.Message]:
    """Return the messages of a serialized `Batch`. Raises MalformedMessage."""
    try:
        decoded = _messages.decode(_messages_field(batch))
    except (DecodeError, msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedMessage(
            f"it is not a list of messages that this version understands: {error}"
        ) from None
    # `tuple.__new__` builds each named tuple without running its constructor, which is written in Python.
    return [tuple.__new__(_KINDS_BY_SHAPE[type(item)], msgspec.structs.astuple(item)) for item in decoded]


def decode_health_report(batch: bytes) -> HealthReport | None:
    """Return the health report in a serialized `Batch`; None if it has Raft's messages. Raises
    MalformedMessage."""
    try:
        return Batch.FromString(batch).vitals if batch.startswith(_HEALTH_REPORT_TAG) else None
    except DecodeError as error:
        raise MalformedMessage(str(error)) from None


def _messages_field(batch: bytes) -> bytes | memoryview:
    """Return the field `messages` of a serialized `Batch`. Raises DecodeError and ValueError."""
    if batch.startswith(_TAG):
        size, start = read_varint(batch, len(_TAG))
        if start + size == len(batch):  # protobuf's parser would copy it twice
            return memoryview(batch)[start:]
    return Batch.FromString(batch).messages
