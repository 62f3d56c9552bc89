"""Tests of the formats that etcdctl defines. The expected texts are etcdctl's."""

import pytest

from clientctl.cli.keys import watch
from clientctl.cli.output import replies
from clientctl.cli.output.quoting import quoted
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import (
    DeleteRangeResponse,
    Member,
    MemberListResponse,
    PutResponse,
    RangeResponse,
    ResponseHeader,
    ResponseOp,
    StatusResponse,
    TxnResponse,
    WatchResponse,
)
from raftd.shared.settings.units import format_size

PAIR = KeyValue(key=b"k\xff", value=b"v\n", create_revision=2, mod_revision=3, version=2)
HEADER = ResponseHeader(cluster_id=(1 << 64) - 1, member_id=2, revision=3, raft_term=4)


def test_simple_is_binary_safe() -> None:
    assert (
        replies.simple_range(RangeResponse(kvs=[PAIR, PAIR]), replies.show_as(hex=False))
        == b"k\xff\nv\n\n" * 2
    )
    assert (
        replies.simple_range(RangeResponse(kvs=[PAIR]), replies.show_as(hex=True))
        == b"\\x6b\\xff\n\\x76\\x0a\n"
    )
    assert (
        replies.simple_range(RangeResponse(kvs=[PAIR]), replies.show_as(hex=False), values_only=True)
        == b"v\n\n"
    )
    assert replies.simple_range(RangeResponse(count=7), replies.show_as(hex=False), count_only=True) == b"7\n"


def test_simple_txn() -> None:
    reply = TxnResponse(
        succeeded=True,
        responses=[
            ResponseOp(response_put=PutResponse(prev_kv=PAIR)),
            ResponseOp(response_range=RangeResponse(kvs=[PAIR])),
            ResponseOp(response_delete_range=DeleteRangeResponse(deleted=1, prev_kvs=[PAIR])),
            ResponseOp(response_txn=TxnResponse()),
        ],
    )
    pair = b"k\xff\nv\n\n"
    expected = b"SUCCESS\n\nOK\n" + pair + b"\n" + pair + b"\n1\n" + pair + b"\nFAILURE\n"
    assert replies.simple_txn(reply, replies.show_as(hex=False)) == expected


def test_json_leaves_out_what_is_unset_and_keeps_64_bits() -> None:
    reply = RangeResponse(header=HEADER, kvs=[PAIR], more=True, count=9)
    assert replies.json_line(replies.json_value(reply)) == (
        b'{"header":{"cluster_id":18446744073709551615,"member_id":2,"revision":3,"raft_term":4},'
        b'"kvs":[{"key":"a/8=","create_revision":2,"mod_revision":3,"version":2,"value":"dgo="}],'
        b'"more":true,"count":9}\n'
    )


def test_json_of_transactions_has_gos_names() -> None:
    reply = TxnResponse(
        responses=[
            ResponseOp(response_delete_range=DeleteRangeResponse(deleted=1)),
            ResponseOp(response_put=PutResponse()),
        ]
    )
    assert replies.json_line(replies.json_value(reply)) == (
        b'{"responses":[{"Response":{"ResponseDeleteRange":{"deleted":1}}},{"Response":{"ResponsePut":{}}}]}\n'
    )


def test_table() -> None:
    assert replies.table(("ENDPOINT", "ID"), [["127.0.0.1:23790", "2e12"], ["a", ""]]).decode() == (
        "+-----------------+------+\n"
        "|    ENDPOINT     |  ID  |\n"
        "+-----------------+------+\n"
        "| 127.0.0.1:23790 | 2e12 |\n"
        "|               a |      |\n"
        "+-----------------+------+\n"
    )
    assert replies.table(("COUNT",), []).decode() == "+-------+\n| COUNT |\n+-------+\n"


def test_cells_show_no_control_characters() -> None:
    assert replies.pair_row(PAIR, replies.show_as(hex=False)) == ["k\\xff", "v\\n", "2", "3", "2", "0"]


def test_status_and_members() -> None:
    header = ResponseHeader(member_id=0x2E1259D415F2A040)
    status = StatusResponse(header=header, leader=0x2E1259D415F2A040, version="3.6.8", dbSize=20480)
    row = ["e:1", "2e1259d415f2a040", "3.6.8", "20 kB", "true", "false", "0", "0", "0", ""]
    assert replies.status_row("e:1", status) == row
    members = [Member(ID=255, name="n", peerURLs=["http://a", "http://b"]), Member(ID=1)]
    reply = MemberListResponse(members=members)
    assert replies.simple_lines(replies.member_rows(reply)) == (
        b"ff, started, n, http://a,http://b, , false\n1, unstarted, , , , false\n"
    )


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (0, "0 B"),
        (9, "9 B"),
        (999, "999 B"),
        (1000, "1.0 kB"),
        (20480, "20 kB"),
        (24576, "25 kB"),
        (1_550_000, "1.6 MB"),
        (2 << 30, "2.1 GB"),
    ],
)
def test_sizes(size_bytes: int, text: str) -> None:
    assert format_size(size_bytes) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.000123, "123µs"), (0.001215, "1.215ms"), (0.5, "500ms"), (5.000642, "5.000642s")]
)
def test_durations(seconds: float, text: str) -> None:
    assert replies.duration(seconds) == text


@pytest.mark.parametrize("data", [b"", b"a b", b'"\\', "ä".encode(), bytes(range(256))])
def test_the_shortcuts_for_large_output_change_nothing(data):
    pair = KeyValue(key=data, create_revision=2, mod_revision=3, version=1, value=data, lease=len(data))
    events = [Event(kv=pair), Event(type=Event.DELETE, kv=KeyValue(key=data), prev_kv=pair)]
    response = WatchResponse(header={"revision": 3}, events=events, created=True)
    general = {"Header": {"revision": 3}, "Events": [replies.json_value(event) for event in events]}
    general |= {"CompactRevision": 0, "Canceled": False, "Created": True}
    assert watch._format_json(response, hex_leases=False) == replies.json_line(general)
    assert replies.show_as(hex=True)(data) == b"".join(b"\\x%02x" % byte for byte in data)
    assert quoted(data + b"\n") == quoted(data)[:-1] + '\\n"'
