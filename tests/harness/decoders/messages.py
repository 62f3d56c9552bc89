"""Decoders of what comes over the network."""

from collections.abc import Callable

from google.protobuf.message import DecodeError, Message

from raftd.core import messages as raft
from raftd.peers import codec
from raftd.serving.gateway import encoding
from raftd.shared.errors import Status
from raftd.shared.http2 import frames
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session import messages as session
from raftd.shared.session.codec import (
    batches_of,
    encode_reply,
    encode_request,
    read_results_of,
    reads_of,
    results_of,
    written_of,
)
from raftd.shared.session.fast_codec import plain_get, plain_put
from raftd.shared.session.kinds import Kind
from tests.harness.decoders.trial import Target
from tests.support.kv.parsing import is_read_as_by_protobuf, update
from tests.support.kv.replica import Replica
from tests.unit.http2 import wire

ENTRY = raft.Entry(5, 2, raft.EntryKind.COMMANDS, b"payload")
PEER_MESSAGES = (
    raft.AppendEntries(2, 4, 1, 3, (ENTRY, ENTRY._replace(index=6))),
    raft.AppendEntriesReply(2, False, 0, 4, 3, 1),
    raft.RequestVote(3, 6, 2, True, False),
    raft.RequestVoteReply(3, True, True),
    raft.Heartbeat(2, 4, 7),
    raft.HeartbeatReply(2, 7),
    raft.ReadIndexReply(2, 1 << 62, 4, False),
    raft.LogEnds(2, ((1, 4, 2), (2, 3, 1))),
)

PUT = rpc_pb2.PutRequest(key=b"key", value=b"value", lease=7)
RANGE = rpc_pb2.RangeRequest(key=b"a", range_end=b"z", limit=5, sort_order="DESCEND", sort_target="MOD")
TXN = rpc_pb2.TxnRequest(
    compare=[rpc_pb2.Compare(result="EQUAL", target="VALUE", key=b"key", value=b"value")],
    success=[rpc_pb2.RequestOp(request_put=PUT), rpc_pb2.RequestOp(request_range=RANGE)],
    failure=[rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=b"a", prev_kv=True))],
)
REQUESTS: tuple[Message, ...] = (
    PUT,
    RANGE,
    TXN,
    rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"z", prev_kv=True),
    rpc_pb2.CompactionRequest(revision=1, physical=True),
    rpc_pb2.LeaseGrantRequest(TTL=60, ID=8),
)


def _requests_of_session(data: bytes) -> None:
    request = Request.FromString(data)
    for batch in batches_of(request):
        assert len(batch.commands) == len(batch.requests)
    reads_of(request)


def _replies_of_session(data: bytes) -> None:
    reply = Reply.FromString(data)
    results_of(reply)
    read_results_of(reply)
    for written in written_of(reply):
        assert written.size_bytes >= 0


def _executed(kind: type[Message]) -> Callable[[bytes], None]:
    """The request goes to a state machine, as at a server; each starts empty but for one lease."""

    def execute(data: bytes) -> None:
        request = kind.FromString(data)
        replica = Replica()
        replica.call(rpc_pb2.LeaseGrantRequest(TTL=60, ID=7))
        replica.call(request)

    return execute


def _parsed(kind: type[Message]) -> Callable[[bytes], object]:
    return lambda data: encoding.parse(data, kind)


def _read_by_hand(data: bytes) -> None:
    """What is read by hand means the same to protobuf."""
    if (found := plain_put(data)) is not None:
        assert rpc_pb2.PutRequest.FromString(data) == rpc_pb2.PutRequest(key=found[0], value=found[1])
    if (asked := plain_get(data)) is not None:
        expected = rpc_pb2.RangeRequest(key=asked[0], serializable=asked[1])
        assert rpc_pb2.RangeRequest.FromString(data) == expected
    for kind in (Kind.PUT, Kind.DELETE_RANGE, Kind.TXN):
        is_read_as_by_protobuf(kind, data)


def _http2_server(data: bytes) -> None:
    connection = wire.server()
    connection.receive(data)
    assert len(connection.data_to_send()) <= 100 * len(data) + 1000


def _http2_client(data: bytes) -> None:
    connection = wire.client()
    connection.receive(data)
    assert len(connection.data_to_send()) <= 100 * len(data) + 1000


def _samples_of_http2() -> list[bytes]:
    call = wire.headers() + wire.data(wire.message(b"content"), flags=frames.END_STREAM)
    ping = frames.frame(frames.PING, 0, 0, bytes(8))
    window = frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.number(100))
    return [call, wire.SETTINGS + ping + call, window + wire.headers(3) + wire.headers(5, wire.ENDED), ping]


def subjects() -> list[Target]:
    batch = session.Batch.of(7, 5, [session.Command(5, Kind.PUT, b"a put", 300)])
    requests = [encode_request([batch, batch]).SerializeToString()]
    written = session.Written(7, (4, 6), 90, rpc_pb2.PutResponse().SerializeToString())
    replies = [encode_reply(written=[written]).SerializeToString()]
    by_hand = [rpc_pb2.PutRequest(key=b"k", value=b"v" * size).SerializeToString() for size in (1, 200)]
    by_hand += [rpc_pb2.RangeRequest(key=b"key", serializable=True).SerializeToString()]
    by_hand += [update().SerializeToString(), rpc_pb2.PutRequest(key=b"k", lease=300).SerializeToString()]
    refused = (DecodeError, Status)
    return [
        Target(
            "peer messages",
            [codec.encode(PEER_MESSAGES), codec.encode(PEER_MESSAGES[:1])],
            codec.decode,
            (codec.MalformedMessage,),
        ),
        Target("session requests", requests, _requests_of_session, refused),
        Target("session replies", replies, _replies_of_session, refused),
        Target("requests read by hand", by_hand, _read_by_hand, ()),
        *(
            Target(type(it).__name__, [it.SerializeToString()], _executed(type(it)), refused)
            for it in REQUESTS
        ),
        *(
            Target(
                f"JSON of {type(it).__name__}",
                [encoding.render(it).encode()],
                _parsed(type(it)),
                (Status,),
            )
            for it in REQUESTS
        ),
        Target("HTTP/2 at a server", _samples_of_http2(), _http2_server, ()),
        Target(
            "HTTP/2 at a client", [wire.headers(block=wire.RESPONSE), *_samples_of_http2()], _http2_client, ()
        ),
    ]
