"""Builds transactions."""

from raftd.shared.pb.rpc_pb2 import PutRequest, RangeRequest, RequestOp, TxnRequest


def op_put(key: bytes, **fields: object) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, **fields))


def op_get(key: bytes, **fields: object) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, **fields))


def txn(*success: RequestOp, failure: tuple[RequestOp, ...] = ()) -> TxnRequest:
    return TxnRequest(success=success, failure=failure)
