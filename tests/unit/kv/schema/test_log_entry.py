"""The bytes of entries and commands in the log, and formats that are too new for this program."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import (
    COMMANDS_FORMAT,
    PAYLOAD_FORMAT,
    Command,
    Group,
    Kind,
    NewerFormat,
    Outcome,
    WriteSet,
    single,
)
from raftd.kv.schema.metadata import MEMBERS_KEY, STATE
from raftd.kv.schema.payload_codec import compacts, decode_payload, encode_payload
from raftd.services.request_decoding import has_new_data
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import (
    header_only,
    headers_only,
    node_fields_of,
    plain_get,
    plain_put,
    revision_of,
)
from tests.support.kv.replica import Replica, put

U64 = (1 << 64) - 1


def test_the_numbers_of_kinds_and_outcomes_are_fixed() -> None:
    """They are used on disk and on the wire."""
    assert {kind.name: int(kind) for kind in Kind} == {
        "PUT": 1,
        "DELETE_RANGE": 2,
        "TXN": 3,
        "COMPACT": 4,
        "REGISTER": 5,
        "CLOSE": 6,
        "LEASE_GRANT": 8,
        "LEASE_REVOKE": 9,
        "LEASE_EXPIRE": 10,
        "COMPACT_STEP": 11,
        "AUTH": 12,
        "RENEW_TOKENS": 13,
        "LEASE_CHECKPOINT": 14,
        "ENABLE_PRUNING": 15,
    }
    assert {outcome.name: int(outcome) for outcome in Outcome} == {
        "DEFINITE": 0,
        "NOT_DONE": 1,
        "UNKNOWN": 2,
        "SESSION_EXPIRED": 3,
    }


@pytest.mark.parametrize("user", ["a" * 40, "a\0" + "f" * 32])
def test_users_survive_their_encoding(user):
    payload = encode_payload(0, [single(Kind.PUT, b"")], users=[user])
    assert list(decode_payload(payload).users) == [user]


@pytest.mark.parametrize("number", [0, 1, 1 << 32, U64])
def test_a_payload_survives_its_encoding(number: int) -> None:
    commands = [Command(kind, number, bytes(range(256))) for kind in Kind]
    groups = [Group.of(number, number, commands), Group.of(0, 0, ())]
    assert decode_payload(encode_payload(number, groups)) == (number, groups, 0, [], [])


def test_evaluated_groups_survive_their_encoding() -> None:
    groups = [Group.of(0, 0, [Command(Kind.COMPACT, 0, b"request")])]
    evaluated = [
        WriteSet(7, 300, (301, 302), (b"k", b"l"), (b"v", b"")),
        WriteSet(
            0, 0, (0, 0, 0), (b"k", b"l", b"m"), (None, b"v", b""), (0, 9, -7), (0, 2, 1), (b"r", b"", b"")
        ),
    ]
    payload = encode_payload(5, groups, 12, evaluated)
    assert decode_payload(payload) == (5, groups, 12, evaluated, [])
    assert compacts(payload)
    assert not compacts(encode_payload(5, (), 12, evaluated))


def test_the_bytes_on_disk_are_fixed() -> None:
    """Another program version reads what this one wrote: a change of these bytes is a new format."""
    commands = [Command(Kind.PUT, 301, b"v", b"k"), Command(Kind.TXN, 302, b"r")]
    groups = [Group.of(7, 300, commands)]
    numbers, kinds, keys, requests = "92cd012dcd012e", "c4020103", "92c4016bc400", "92c40176c40172"
    group = "9607cd012c" + numbers + kinds + keys + requests
    payload = encode_payload(5, groups)
    assert payload.hex() == "970ac205" + "91" + group + "00" + "90" + "90"
    assert not compacts(payload)
    assert compacts(encode_payload(5, [single(Kind.COMPACT, b"")]))
    evaluated = [WriteSet(7, 300, (301,), (b"k",), (b"v",))]
    rest = "909090"  # neither leases nor counts nor replies
    write_set = "9807cd012c" + "91cd012d" + "91c4016b" + "91c40176" + rest
    assert encode_payload(5, (), 12, evaluated).hex() == "970ac205" + "90" + "0c" + "91" + write_set + "90"

    # Releases up to 0.4.0 stored the same entries in formats 4 and 5.
    assert decode_payload(bytes.fromhex("9404c205" + "91" + group)) == (5, groups, 0, (), ())
    assert decode_payload(bytes.fromhex("9605c205" + "900c91" + write_set)) == (5, [], 12, evaluated, ())


@pytest.mark.parametrize(
    "fields",
    [
        (5, False, 0, []),
        (6, False, 0, [], 0, []),
        (5, False, 0, [], 0, [], "something new"),
        (5, False, 0, [], 1, [(0, 0, [1], [b"k"], [b"v"], [], [], [], "something new")]),
        (5, False, 0, [], 1, [(0, 0, [1], [b"k"], [], [], [], [])]),
        (5, False, 0, [], 1, [(0, 0, [1], [b"k"], [b"v"], [], [2], [])]),
        (3, 0, [(0, 0, [(1, 0, put(b"k"))])]),
        (4, False, 0, [], "something new"),
        (4, False, 0, [(0, 0, [0, 0], b"\x01\x63", [b"", b""], [put(b"k"), b""])]),
        (4, False, 0, [(0, 0, [0], b"\x07", [b""], [b""])]),
        (4, False, 0, [(0, 0, [0, 0], b"\x01", [b""], [put(b"k")])]),
        (4, False, 0, [(0, 0, [0], b"\x01", [b""], [put(b"k")], "something new")]),
        (4, False, 0, [(0, 0, [0], 1, [b""], [put(b"k")])]),
        (4, False, 0, [(0, 0, 1)]),
        (4, False, 0, 1),
    ],
)
def test_a_newer_entry_stops_the_node(fields: tuple[object, ...]) -> None:
    """A node that meets a newer entry than it knows stops, it never skips, and has changed nothing."""
    replica = Replica()
    before = replica.tables()
    with pytest.raises(NewerFormat):
        replica.apply_entry(Entry(2, 1, EntryKind.COMMANDS, msgpack.packb(fields)))
    assert replica.tables() == before


def test_no_command_that_a_client_can_send_stops_a_node() -> None:
    """Every kind, with and without a session, known or not, with any bytes for a request."""
    replica = Replica()
    session = replica.register()
    for kind in Kind:
        for of_session in (0, session, U64):
            for sequence in (0, U64):
                for request in (b"", b"\xff", put(b"k")):
                    (result,) = replica.apply((kind, of_session, sequence, request))
                    if of_session == U64:
                        assert result.outcome is Outcome.SESSION_EXPIRED
    misplaced = replica.apply((Kind.CLOSE, 0, 0, b""), (Kind.REGISTER, replica.register(), 1, b""))
    assert [result.code for result in misplaced] == [3, 3]


def test_entries_without_commands_change_no_data() -> None:
    """Of the members, the last entry that names them is kept."""
    replica = Replica()
    before = replica.tables()
    assert replica.apply_entry(Entry(1, 1, EntryKind.NOOP, b"")) == []
    assert replica.tables() == before
    assert replica.apply_entry(Entry(2, 1, EntryKind.MEMBERSHIP, b"members")) == []
    assert replica.tables() == {**before, STATE: {MEMBERS_KEY: (2, 1, b"members")}}


def test_bytes_that_are_no_request_are_refused_by_their_result() -> None:
    replica = Replica()
    session = replica.register()
    results = replica.apply(
        (Kind.PUT, 0, 0, b"\xff\xff\xff"),
        (Kind.TXN, session, 1, b"\x0a"),
        (Kind.PUT, session, 2, put(b"k")),
        (Kind.TXN, session, 1, b"\x0a"),
    )
    assert [(result.code, result.outcome) for result in results] == [
        (3, Outcome.DEFINITE),
        (3, Outcome.DEFINITE),
        (0, Outcome.DEFINITE),
        (3, Outcome.DEFINITE),
    ]
    assert rpc_pb2.PutResponse.FromString(results[2].body).header.revision == 2


@given(
    key=st.binary(max_size=130),
    value=st.binary(max_size=300) | st.sampled_from([bytes(16_383), bytes(16_384)]),
    more=st.fixed_dictionaries({}, optional={"lease": st.just(5), "prev_kv": st.just(True)}),
    after=st.binary(max_size=4),
)
def test_a_plain_put_is_read_as_protobuf_reads_it(
    key: bytes, value: bytes, more: dict[str, Any], after: bytes
) -> None:
    """Or not at all: whatever the bytes are."""
    request = rpc_pb2.PutRequest(key=key, value=value, **more).SerializeToString() + after
    found = plain_put(request)
    if found is not None:
        parsed = rpc_pb2.PutRequest.FromString(request)
        assert parsed == rpc_pb2.PutRequest(key=found[0], value=found[1])
        assert found[0]
    elif not more and not after:
        assert not 0 < len(key) < 128 or len(value) >= 16_384


@given(request=st.binary(max_size=40))
def test_other_bytes_are_never_parsed_as_a_plain_put(request: bytes) -> None:
    found = plain_put(request)
    if found is not None:
        assert rpc_pb2.PutRequest(key=found[0], value=found[1]).SerializeToString() == request


@given(
    key=st.binary(max_size=130),
    more=st.fixed_dictionaries(
        {},
        optional={
            "serializable": st.just(True),
            "range_end": st.binary(max_size=2),
            "revision": st.just(7),
            "keys_only": st.just(True),
        },
    ),
    after=st.binary(max_size=4),
)
def test_a_plain_get_is_read_as_protobuf_reads_it(key: bytes, more: dict[str, Any], after: bytes) -> None:
    request = rpc_pb2.RangeRequest(key=key, **more).SerializeToString() + after
    found = plain_get(request)
    if found is not None:
        parsed = rpc_pb2.RangeRequest.FromString(request)
        assert parsed == rpc_pb2.RangeRequest(key=found[0], serializable=found[1])
        assert found[0]
    elif more.keys() <= {"serializable"} and not after:
        assert not 0 < len(key) < 128


@pytest.mark.parametrize("revision", [1, 2, 127, 128, 16_383, 16_384, (1 << 63) - 1])
def test_a_composed_body_is_a_response(revision: int) -> None:
    response = rpc_pb2.PutResponse.FromString(header_only(revision))
    expected = rpc_pb2.PutResponse()
    expected.header.revision = revision
    assert response == expected
    assert header_only(revision) == expected.SerializeToString()


@pytest.mark.parametrize("first", [1, 100, 16_300, (1 << 49) - 30])
def test_composed_bodies_of_successive_revisions(first: int) -> None:
    assert headers_only(first, 300) == [header_only(revision) for revision in range(first, first + 300)]


@pytest.mark.parametrize("first", [0, 100, 16_300, (1 << 63) - 300])
def test_the_answering_node_adds_its_fields_to_the_one_header(first: int) -> None:
    fields = node_fields_of(cluster_id=U64, member_id=1 << 63, raft_term=24)
    for revision, body in enumerate(headers_only(first, 300, fields.serialized), first):
        header = rpc_pb2.ResponseHeader(cluster_id=U64, member_id=1 << 63, revision=revision, raft_term=24)
        assert rpc_pb2.PutResponse.FromString(body) == rpc_pb2.PutResponse(header=header)
        assert (body, len(body)) == (fields.added_to(header_only(revision)), 2 + body[1])
        for reply in body, rpc_pb2.PutResponse(header=header).SerializeToString():
            assert revision_of(reply + b"\x12\x00") == revision
    assert fields.added_to(b"\x10\x01") == fields.serialized + b"\x10\x01"


def test_a_compaction_is_seen_in_every_format() -> None:
    no_write_sets = [0, []]
    for has_compaction in (False, True):
        for version in range(COMMANDS_FORMAT, PAYLOAD_FORMAT + 1):
            fields = {4: [], 5: no_write_sets}.get(version, [*no_write_sets, []])
            payload = msgpack.packb([version, has_compaction, 0, [], *fields])
            assert decode_payload(payload).groups == [], "this test has the shape of the format"
            assert compacts(payload) == has_compaction, f"add format {version} to _COMPACTING"
    for kind in Kind:
        assert compacts(encode_payload(0, [single(kind, b""), single(Kind.COMPACT, b"")]))


def test_each_kind_counts_against_the_quota_unless_it_is_exempted_here() -> None:
    freeing = "DELETE_RANGE COMPACT COMPACT_STEP ENABLE_PRUNING LEASE_REVOKE LEASE_EXPIRE CLOSE"
    needed_to_free_space = "REGISTER AUTH RENEW_TOKENS LEASE_CHECKPOINT"
    txn = rpc_pb2.TxnRequest(failure=[{"request_put": {"key": b"k"}}]).SerializeToString()
    exempt = {kind.name for kind in Kind if not has_new_data(kind, txn)}
    assert exempt == {*freeing.split(), *needed_to_free_space.split()}
