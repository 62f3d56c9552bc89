"""Packs the payloads of `raftd.shared.session.messages` into the stream's messages, and unpacks them."""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from raftd.shared.errors import INTERNAL, Status
from raftd.shared.pb.session_pb2 import NotLeader, Reply, Request
from raftd.shared.session.fast_codec import named
from raftd.shared.session.messages import (
    BATCHES_DECODER,
    READ_RESULTS_DECODER,
    READS_DECODER,
    RESULTS_DECODER,
    WRITTEN_DECODER,
    Batch,
    Read,
    ReadResult,
    Result,
    Written,
)

BATCHES_MAX: Final = 4_096
"""The most batches in one message. Each blocks the receiver for a few microseconds. Our own programs send at
most `PipelineLimits.message_operations_max`."""
_pack: Final = msgspec.msgpack.encode


def encode_request(batches: Sequence[Batch] = (), reads: Sequence[Read] = ()) -> Request:
    request = Request()
    if batches:
        request.batches = _pack(batches)
    if reads:
        request.reads = _pack(reads)
    return request


def encode_reply(
    results: Sequence[Result] = (),
    read_results: Sequence[ReadResult] = (),
    not_leader: NotLeader | None = None,
    written: Sequence[Written] = (),
) -> Reply:
    reply = Reply() if not_leader is None else Reply(not_leader=not_leader)
    if results:
        reply.results = _pack(results)
    if read_results:
        reply.read_results = _pack(read_results)
    if written:
        reply.written = _pack(written)
    return reply


def batches_of(request: Request) -> list[Batch]:
    """Return the batches of a message. Raises Status if it is malformed."""
    batches = _unpacked(Batch, BATCHES_DECODER, request.batches)
    if len(batches) > BATCHES_MAX:
        raise _malformed()
    for _, _, sequences, kinds, requests, remaining_ms in batches:
        if not len(sequences) == len(kinds) == len(requests) == len(remaining_ms):
            raise _malformed()
    return batches


def reads_of(request: Request) -> list[Read]:
    """Return the reads of a message. Raises Status if it is malformed, as do the next three functions."""
    return _unpacked(Read, READS_DECODER, request.reads)


def results_of(reply: Reply) -> list[Result]:
    return _unpacked(Result, RESULTS_DECODER, reply.results)


def written_of(reply: Reply) -> list[Written]:
    return _unpacked(Written, WRITTEN_DECODER, reply.written)


def read_results_of(reply: Reply) -> list[ReadResult]:
    return _unpacked(ReadResult, READ_RESULTS_DECODER, reply.read_results)


def _unpacked[Row: tuple[Any, ...]](
    kind: type[Row], decoder: msgspec.msgpack.Decoder[list[Any]], packed: bytes
) -> list[Row]:
    try:
        return named(kind, decoder.decode(packed)) if packed else []
    except msgspec.DecodeError:
        raise _malformed() from None


def _malformed() -> Status:
    return Status(INTERNAL, "the message cannot be decoded")
