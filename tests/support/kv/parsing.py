"""Compares the parser of single-key writes with protobuf."""

from raftd.kv.evaluate.operations import DELETE, PUT, RANGE
from raftd.kv.evaluate.parser import parse_single_key_write
from raftd.kv.limits import LIMITS
from raftd.kv.requests.validation import (
    check_delete_request,
    check_put_request,
    check_single_key_write,
    check_txn,
)
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from tests.support.kv.requests import op_get, op_put, txn

OPERANDS = ("version", "create_revision", "mod_revision", "value", "lease")
KINDS = {"request_range": RANGE, "request_put": PUT, "request_delete_range": DELETE}
REQUESTS = {
    Kind.PUT: (rpc_pb2.PutRequest, check_put_request),
    Kind.DELETE_RANGE: (rpc_pb2.DeleteRangeRequest, check_delete_request),
    Kind.TXN: (rpc_pb2.TxnRequest, check_txn),
}


def update(revision=7, value=b"v"):
    request = txn(op_put(b"k", value=value), failure=(op_get(b"k"),))
    request.compare.add(key=b"k", target=rpc_pb2.Compare.MOD, mod_revision=revision)
    return request


def as_message(operation):
    if operation.kind == RANGE:
        return rpc_pb2.RangeRequest(key=operation.key)
    if operation.kind == DELETE:
        return rpc_pb2.DeleteRangeRequest(key=operation.key, prev_kv=operation.prev_kv)
    return rpc_pb2.PutRequest(**{name: getattr(operation, name) for name in fields_of(rpc_pb2.PutRequest)})


def fields_of(message):
    return [field.name for field in message.DESCRIPTOR.fields]


def refusal_of(check, request):
    try:
        return check(request, LIMITS)
    except Status as status:
        return status.text


def is_read_as_by_protobuf(kind, data):
    """Return True if the request is read at all."""
    write = parse_single_key_write(kind, data)
    if write is None:
        return False
    request_type, check = REQUESTS[kind]
    request = request_type.FromString(data)
    assert refusal_of(check_single_key_write, write) == refusal_of(check, request)
    if kind != Kind.TXN:
        assert (write.compares, [as_message(it) for it in write.success], write.failure) == (
            [],
            [request],
            [],
        )
        return True
    for ours, theirs in zip(write.compares, request.compare, strict=True):
        assert not theirs.range_end
        operands = {name: getattr(theirs, name) for name in OPERANDS}
        assert ours.operand == operands.pop(OPERANDS[theirs.target])
        assert not any(operands.values())
        for name in ("key", "result", "target"):
            assert getattr(ours, name) == getattr(theirs, name)
    for ours, theirs in zip(
        [*write.success, None, *write.failure], [*request.success, None, *request.failure], strict=True
    ):
        if ours is not None:
            name = theirs.WhichOneof("request")
            if name == "request_range":
                theirs.request_range.serializable = False
            assert (ours.kind, as_message(ours)) == (KINDS[name], getattr(theirs, name))
    return True
