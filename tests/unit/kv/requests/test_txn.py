"""Transactions as clients see them: branches, revisions of nested responses, all compare targets."""

from bisect import bisect_left
from contextlib import suppress
from typing import Any

import pytest

from raftd.kv import TABLES
from raftd.kv.limits import Limits
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.version_rows import REVISIONS
from raftd.shared.errors import REPLY_TOO_LARGE, TOO_MUCH_TO_READ, Status
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from tests.support.kv.replica import Replica


def call(replica: Replica, request: TxnRequest) -> TxnResponse:
    response = replica.call(request)
    assert isinstance(response, TxnResponse)
    return response


def get(replica: Replica, key: bytes, range_end: bytes = b"") -> RangeResponse:
    response = replica.call(RangeRequest(key=key, range_end=range_end))
    assert isinstance(response, RangeResponse)
    return response


def op_put(key: bytes, value: bytes = b"") -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value))


def op_get(key: bytes, range_end: bytes = b"", revision: int = 0) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=range_end, revision=revision))


def op_delete(key: bytes, range_end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=range_end))


def test_later_operations_see_earlier_writes_of_the_same_revision() -> None:
    replica = Replica()
    replica.call(PutRequest(key=b"a", value=b"old"))
    response = call(
        replica,
        TxnRequest(
            success=[
                op_get(b"a"),
                op_put(b"b", b"1"),
                op_get(b"b"),
                op_delete(b"a"),
                op_get(b"a", b"z"),
                op_get(b"a", b"z", revision=2),
            ]
        ),
    )
    before, put, seen, deleted, after, past = response.responses
    assert response.header.revision == 3
    assert [kv.value for kv in before.response_range.kvs] == [b"old"]
    assert before.response_range.header.revision == 2, "no write yet"
    assert put.response_put.header.revision == 3, "python-etcd3's Lock reads it here"
    assert [(kv.value, kv.mod_revision) for kv in seen.response_range.kvs] == [(b"1", 3)]
    assert (deleted.response_delete_range.deleted, deleted.response_delete_range.header.revision) == (1, 3)
    assert [kv.key for kv in after.response_range.kvs] == [b"b"]
    assert [kv.key for kv in past.response_range.kvs] == [b"a"]
    assert not past.response_range.header.cluster_id


def test_a_transaction_that_changes_nothing_takes_no_revision() -> None:
    replica = Replica()
    replica.call(PutRequest(key=b"a"))
    response = call(replica, TxnRequest(success=[op_delete(b"none"), op_get(b"a")]))
    assert response.header.revision == 2
    assert response.responses[0].response_delete_range.header.revision == 2
    assert get(replica, b"a").header.revision == 2


def test_the_changes_of_one_transaction_have_sub_revisions_in_order() -> None:
    replica = Replica()
    for key in (b"a", b"b"):
        replica.call(PutRequest(key=key))
    nested = RequestOp(request_txn=TxnRequest(success=[op_put(b"y")]))
    call(replica, TxnRequest(success=[op_put(b"z"), nested, op_delete(b"a", b"c"), op_put(b"x")]))
    revision_keys = [
        (int.from_bytes(key[:8], "big"), int.from_bytes(key[8:], "big"))
        for key, _ in replica.transaction.scan(REVISIONS, b"", None)
    ]
    assert revision_keys == [(2, 0), (3, 0), (4, 0), (4, 1), (4, 2), (4, 3), (4, 4)]
    assert [kv.key for kv in get(replica, b"\x00", b"\x00").kvs] == [b"x", b"y", b"z"]


def test_all_compares_look_at_the_state_before_the_transaction() -> None:
    """The same in nested transactions."""
    replica = Replica()
    absent = Compare(key=b"k", target=Compare.VERSION, version=0)
    nested = RequestOp(request_txn=TxnRequest(compare=[absent], success=[op_put(b"nested")]))
    response = call(replica, TxnRequest(compare=[absent], success=[op_put(b"k"), nested]))
    inner = response.responses[1].response_txn
    assert inner.succeeded
    assert inner.HasField("header")
    assert inner.header.revision == 0, "as etcd has it"
    assert inner.responses[0].response_put.header.revision == 2


# Key `k` has value b"m", create revision 3, mod revision 4, version 2; `n` the same but mod revision 5.
OPERANDS: dict[Compare.CompareTarget.ValueType, tuple[str, int | bytes]] = {
    Compare.VERSION: ("version", 2),
    Compare.CREATE: ("create_revision", 3),
    Compare.MOD: ("mod_revision", 4),
    Compare.VALUE: ("value", b"m"),
    Compare.LEASE: ("lease", 0),
}


def replica_to_compare() -> Replica:
    replica = Replica()
    replica.call(PutRequest(key=b"other"))
    replica.call(PutRequest(key=b"k", value=b"first"))
    replica.call(PutRequest(key=b"k", value=b"m"))
    return replica


@pytest.mark.parametrize("target", OPERANDS)
@pytest.mark.parametrize("offset", [-1, 0, 1])
def test_every_target_with_every_result(target: Compare.CompareTarget.ValueType, offset: int) -> None:
    replica = replica_to_compare()
    field, actual = OPERANDS[target]
    operand: object = bytes((b"m"[0] + offset,)) if isinstance(actual, bytes) else actual + offset
    expected = {
        Compare.EQUAL: offset == 0,
        Compare.NOT_EQUAL: offset != 0,
        Compare.GREATER: offset < 0,
        Compare.LESS: offset > 0,
    }
    for result, holds in expected.items():
        compare = Compare(key=b"k", target=target, result=result)
        setattr(compare, field, operand)
        assert call(replica, TxnRequest(compare=[compare])).succeeded == holds, (compare, actual)


@pytest.mark.parametrize("target", OPERANDS)
def test_a_missing_key_compares_as_zeros_but_has_no_value(target: Compare.CompareTarget.ValueType) -> None:
    replica = replica_to_compare()
    for result in (Compare.EQUAL, Compare.NOT_EQUAL, Compare.LESS, Compare.GREATER):
        compare = Compare(key=b"none", target=target, result=result)
        setattr(compare, OPERANDS[target][0], b"" if target == Compare.VALUE else 0)
        holds = result == Compare.EQUAL and target != Compare.VALUE
        assert call(replica, TxnRequest(compare=[compare])).succeeded == holds


def test_a_compare_of_a_range_holds_when_every_key_satisfies_it() -> None:
    replica = replica_to_compare()
    for operand, holds in ((2, False), (1, True)):
        compare = Compare(
            key=b"k", range_end=b"\x00", target=Compare.MOD, result=Compare.GREATER, mod_revision=operand
        )
        assert call(replica, TxnRequest(compare=[compare])).succeeded == holds


def test_compares_are_joined_by_and_and_none_is_true() -> None:
    replica = replica_to_compare()
    true = Compare(key=b"k", target=Compare.VERSION, version=2)
    false = Compare(key=b"k", target=Compare.VERSION, version=9)
    assert call(replica, TxnRequest()).succeeded
    assert call(replica, TxnRequest(compare=[true, true])).succeeded
    assert not call(replica, TxnRequest(compare=[true, false])).succeeded


def test_a_failed_transaction_leaves_every_table_as_it_was() -> None:
    """The last operation fails, so the first has no effect."""
    replica = Replica()
    replica.call(PutRequest(key=b"a"))
    before = {table: rows for table, rows in replica.tables().items() if table != "state"}
    bad = RequestOp(request_put=PutRequest(key=b"none", ignore_value=True))
    request = TxnRequest(success=[op_put(b"b"), op_delete(b"a"), bad])
    (result,) = replica.apply((Kind.TXN, 0, 0, request.SerializeToString()))
    assert (result.code, result.text) == (3, "etcdserver: key not found")
    after = replica.tables()
    assert {table: after[table] for table in TABLES if table != "state"} == before
    assert replica.machine.current_revision(replica.transaction) == 2


LARGE = b"x" * 600
FEW_BYTES = Limits(max_read_bytes=2500, applied_row_bytes=128)
COUNT = RequestOp(request_range=RangeRequest(key=b"k", range_end=b"l", count_only=True))
_FIELDS: list[dict[str, Any]] = [{"prev_kv": True}, {"ignore_value": True}, {"ignore_lease": True}]
WITH_PREVIOUS, WITH_SAME_VALUE, WITH_SAME_LEASE = (
    [RequestOp(request_put=PutRequest(key=b"k%d" % number, **field)) for number in range(4)]
    for field in _FIELDS
)
TOO_MUCH = [
    DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True),
    TxnRequest(success=[op_put(b"k9", b"new"), op_get(b"k", b"l")]),
    TxnRequest(success=[op_put(b"k9", b"new"), op_get(b"k0", b"k2"), op_get(b"k1", b"k3")]),
    TxnRequest(failure=[op_get(b"k", b"l")], compare=[Compare(key=b"k0", target=Compare.VERSION, version=7)]),
    TxnRequest(
        success=[
            op_put(b"k9", b"new"),
            RequestOp(request_txn=TxnRequest(success=[op_get(b"k", b"l")])),
        ]
    ),
    TxnRequest(success=[op_put(b"k9", b"new"), *[op_get(b"k0")] * 4]),
    TxnRequest(
        success=[
            RequestOp(request_delete_range=DeleteRangeRequest(key=b"k0", range_end=b"k1")),
            RequestOp(request_range=RangeRequest(key=b"k", range_end=b"l", limit=1)),
        ]
    ),
    TxnRequest(success=[op_put(b"k9", b"new"), *[COUNT] * 8]),
    TxnRequest(success=[op_put(b"k9", LARGE), *[op_get(b"k9")] * 40]),
    TxnRequest(success=[op_put(b"k9", LARGE * 3), op_get(b"k9", b"l"), op_get(b"k9", b"l")]),
    TxnRequest(
        success=[op_put(b"k9", b"new")],
        compare=[Compare(key=b"k", range_end=b"l", target=Compare.VERSION, result=Compare.LESS, version=7)],
    ),
    TxnRequest(success=[op_put(b"k9", b"new"), *WITH_PREVIOUS]),
    TxnRequest(success=[op_put(b"k9", b"new"), *WITH_SAME_VALUE]),
    TxnRequest(success=[op_put(b"k9", b"new"), *WITH_SAME_LEASE]),
    TxnRequest(success=[op_put(b"k9" + LARGE), *[op_get(b"k9", b"l")] * 4]),
    TxnRequest(success=[*[op_put(b"k9%d" % number) for number in range(9)], *[op_get(b"k9", b"l")] * 3]),
    TxnRequest(success=[op_delete(b"k", b"l")] * 6),
]


@pytest.mark.parametrize("request_", TOO_MUCH)
def test_an_oversized_transaction_returns_nothing_and_changes_nothing(
    request_: TxnRequest | DeleteRangeRequest,
) -> None:
    """Every node builds the reply at apply time, so it could crash all of them, and again at each restart."""
    replica = Replica(FEW_BYTES)
    for number in range(4):
        replica.call(PutRequest(key=b"k%d" % number, value=LARGE))
    before = replica.tables()
    with pytest.raises(Status) as refused:
        replica.call(request_)
    assert (refused.value.code, refused.value.text) == TOO_MUCH_TO_READ
    assert replica.tables()[REVISIONS] == before[REVISIONS]


def test_a_historical_read_is_charged_for_all_rows_it_scans() -> None:
    """Deleted keys, and newer versions with their values: the reply shows none of them."""
    replica = Replica(FEW_BYTES)
    for number in range(30):
        replica.call(PutRequest(key=b"d%02d" % number))
    replica.call(DeleteRangeRequest(key=b"d", range_end=b"e"))
    replica.call(PutRequest(key=b"w"))
    past = replica.machine.current_revision(replica.transaction)
    for _ in range(6):
        replica.call(PutRequest(key=b"w", value=LARGE))
    for look in (op_get(b"d", b"e", revision=past), op_get(b"w", revision=past)):
        for request in (TxnRequest(success=[look]), TxnRequest(success=[op_put(b"k9"), look])):
            with pytest.raises(Status) as refused:
                replica.call(request)
            assert (refused.value.code, refused.value.text) == TOO_MUCH_TO_READ


@pytest.mark.parametrize("prefix", [b"k", b"k" * 600], ids=["short keys", "long keys"])
@pytest.mark.parametrize("is_range", [True, False])
def test_a_delete_has_the_same_budget_alone_as_in_a_transaction(prefix, is_range):
    delete = {"key": prefix + b"0", "range_end": prefix + b"9" if is_range else b"", "prev_kv": True}

    def is_refused(request, limit_bytes):
        replica = Replica(Limits(max_read_bytes=limit_bytes))
        for number in range(3):
            replica.call(PutRequest(key=prefix + b"%d" % number, value=bytes(100)))
        with suppress(Status):
            replica.call(request)
            return False
        assert replica.call(RangeRequest(key=b"k", range_end=b"l")).count == 3
        return True

    least = [
        bisect_left(range(10_000), True, key=lambda limit_bytes, it=request: not is_refused(it, limit_bytes))
        for request in (DeleteRangeRequest(**delete), TxnRequest(success=[{"request_delete_range": delete}]))
    ]
    assert 100 < least[0] == least[1] < 10_000


def test_a_read_is_refused_only_for_what_it_would_send() -> None:
    replica = Replica(Limits(max_read_bytes=1, max_reply_bytes=400))
    for number in range(50):
        replica.call(PutRequest(key=b"k%02d" % number))
    reply = replica.machine.read_txn(replica.transaction, TxnRequest(success=[COUNT] * 9))
    answer = TxnResponse.FromString(b"".join(reply))
    assert [it.response_range.count for it in answer.responses] == [50] * 9
    with pytest.raises(Status) as refused:
        replica.machine.read_txn(replica.transaction, TxnRequest(success=[op_get(b"k00", b"k20")] * 2))
    assert (refused.value.code, refused.value.text) == REPLY_TOO_LARGE


def test_where_a_transaction_may_write_rows_count_for_more() -> None:
    """A transaction that writes holds up all later entries; a read-only one does not."""
    replica = Replica(Limits(max_read_bytes=2500, applied_row_bytes=1000))
    for number in range(4):
        replica.call(PutRequest(key=b"k%d" % number))
    assert replica.machine.read_txn(replica.transaction, TxnRequest(success=[COUNT]))
    with pytest.raises(Status) as refused:
        replica.call(TxnRequest(success=[op_put(b"k9", b""), COUNT]))
    assert (refused.value.code, refused.value.text) == TOO_MUCH_TO_READ
    deleted = replica.call(DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True))
    assert isinstance(deleted, DeleteRangeResponse)
    assert len(deleted.prev_kvs) == 4


def test_what_is_not_read_does_not_count() -> None:
    replica = Replica(FEW_BYTES)
    for number in range(4):
        replica.call(PutRequest(key=b"k%d" % number, value=LARGE))
    first = RangeRequest(key=b"k", range_end=b"l", limit=1)
    count = RangeRequest(key=b"k", range_end=b"l", count_only=True)
    reply = call(replica, TxnRequest(success=[RequestOp(request_range=each) for each in (first, count)]))
    assert [each.response_range.count for each in reply.responses] == [4, 4]
    deleted = replica.call(DeleteRangeRequest(key=b"k", range_end=b"l"))
    assert isinstance(deleted, DeleteRangeResponse)
    assert deleted.deleted == 4
