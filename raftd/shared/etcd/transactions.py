"""Predicates on transactions, shared by clients, proxies and nodes."""

from raftd.shared.pb.rpc_pb2 import RangeRequest, TxnRequest


def is_read_only(request: TxnRequest) -> bool:
    """True if no branch of the transaction writes: then it is a read and needs no log entry."""
    for operations in (request.success, request.failure):
        for operation in operations:
            which = operation.WhichOneof("request")
            if which == "request_txn":
                if not is_read_only(operation.request_txn):
                    return False
            elif which != "request_range":
                return False
    return True


def has_put(request: TxnRequest) -> bool:
    """True if any branch of the transaction has a put, whether or not that branch would run."""
    for operations in (request.success, request.failure):
        for operation in operations:
            which = operation.WhichOneof("request")
            if which == "request_put" or (which == "request_txn" and has_put(operation.request_txn)):
                return True
    return False


def is_serializable(request: RangeRequest | TxnRequest) -> bool:
    """True if a node may answer the read from its local state. As in etcd, every operation of a transaction
    must be a serializable range. A transaction with only comparisons is linearizable."""
    if isinstance(request, RangeRequest):
        return request.serializable
    has_operations = False
    for operations in (request.success, request.failure):
        for operation in operations:
            if not operation.request_range.serializable:
                return False
            has_operations = True
    return has_operations
