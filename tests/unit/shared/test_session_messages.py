"""Messages of session streams survive encoding, and malformed ones are refused."""

from typing import Any

import msgpack
import pytest

from raftd.shared.errors import INTERNAL, Status
from raftd.shared.pb.rpc_pb2 import PutResponse
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.codec import BATCHES_MAX, batches_of, encode_reply, encode_request, written_of
from raftd.shared.session.messages import Batch, Command, Kind, Written


def test_batches_survive_their_encoding() -> None:
    commands = [Command(5, Kind.PUT, b"a put", 300), Command(6, Kind.TXN, b"", 0)]
    batches = [Batch.of(7, 5, commands), Batch.of(8, 1, [])]
    received = batches_of(encode_request(batches))
    assert received == batches
    assert received[0].commands == commands
    assert received[0].between(1, 2) == Batch.of(7, 5, commands[1:])


def test_puts_done_together_have_a_reply_each() -> None:
    header = PutResponse()
    header.header.member_id = 3
    (written,) = written_of(encode_reply(written=[Written(7, (4, 6), 90, header.SerializeToString())]))
    replies = {result[1]: PutResponse.FromString(result[4]).header for result in written.results()}
    assert {number: (reply.revision, reply.member_id) for number, reply in replies.items()} == {
        4: (90, 3),
        6: (91, 3),
    }


@pytest.mark.parametrize(
    "batches",
    [
        b"\xc1",
        msgpack.packb(1),
        msgpack.packb([1]),
        msgpack.packb([[7, 1, [[5, 1, b"", 0]]]]),
        msgpack.packb([[7, 1, [5], b"\x01\x01", [b""], [0]]]),
        msgpack.packb([[7, 1, [5, 6], b"\x01\x01", [b""], [0, 0]]]),
        msgpack.packb([[7, 1, [-5], b"\x01", [b""], [0]]]),
        msgpack.packb([[7, 1, [5], b"\x01", ["text"], [0]]]),
        msgpack.packb([[7, 1, [5], b"\x01", [b""], [0.5]]]),
        msgpack.packb([[7, -1, [5], b"\x01", [b""], [0]]]),
        msgpack.packb([[7, 1, [], b"", [], []]] * (BATCHES_MAX + 1)),
    ],
)
def test_other_batches_are_refused(batches: bytes) -> None:
    with pytest.raises(Status) as refused:
        batches_of(Request(batches=batches))
    assert refused.value.code == INTERNAL


@pytest.mark.parametrize("fields", [[7, [4], 90], [7, [b"4"], 90, b""], [7, [4], -1, b""], [7, 4, 90, b""]])
def test_other_results_are_refused(fields: list[Any]) -> None:
    with pytest.raises(Status):
        written_of(Reply(written=msgpack.packb([fields])))
