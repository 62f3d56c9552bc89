"""Makes the replies of two servers comparable, by removing the fields that identify the server."""

import itertools

from google.protobuf.message import Message

from raftd.shared.pb import kv_pb2, rpc_pb2

Reply = Message | tuple[int, str]
"""A response, or code and text of an error."""

_SORT_FIELDS = ("key", "version", "create_revision", "mod_revision", "value")


def comparable(request: Message, response: Message) -> Message:
    """Strip the fields that depend on the answering node or on the time. Modifies the response in place."""
    header = response.header
    for field in ("cluster_id", "member_id", "raft_term"):
        header.ClearField(field)
    if isinstance(response, rpc_pb2.RangeResponse):
        assert isinstance(request, rpc_pb2.RangeRequest)
        _settle_ties(request, response)
    elif isinstance(response, rpc_pb2.TxnResponse):
        assert isinstance(request, rpc_pb2.TxnRequest)
        _settle_ties_of_txn(request, response)
    elif isinstance(response, rpc_pb2.LeaseTimeToLiveResponse) and response.TTL >= 0:
        response.TTL = 0  # the time left
        response.keys.sort()
    elif isinstance(response, rpc_pb2.LeaseLeasesResponse):
        ids = sorted(lease.ID for lease in response.leases)
        del response.leases[:]
        response.leases.extend(rpc_pb2.LeaseStatus(ID=lease) for lease in ids)
    elif isinstance(response, rpc_pb2.HashKVResponse):
        response.hash_revision = 0  # etcd has it since 3.6
    return response


def _settle_ties_of_txn(request: rpc_pb2.TxnRequest, response: rpc_pb2.TxnResponse) -> None:
    operations = request.success if response.succeeded else request.failure
    for operation, answer in zip(operations, response.responses, strict=True):
        if operation.HasField("request_range"):
            _settle_ties(operation.request_range, answer.response_range)
        elif operation.HasField("request_txn"):
            _settle_ties_of_txn(operation.request_txn, answer.response_txn)


def _settle_ties(request: rpc_pb2.RangeRequest, response: rpc_pb2.RangeResponse) -> None:
    """etcd's sort is not stable: order ties by key, and blank out the ties at the limit."""
    if request.sort_target == rpc_pb2.RangeRequest.KEY:
        return
    field = _SORT_FIELDS[request.sort_target]

    def sorted_by(kv: kv_pb2.KeyValue) -> object:
        # With keys_only the sort value is missing from the reply, so only the set of keys can be compared.
        return b"" if request.keys_only and field == "value" else getattr(kv, field)

    groups = [list(group) for _, group in itertools.groupby(response.kvs, key=sorted_by)]
    if response.more and groups:
        groups[-1] = [kv_pb2.KeyValue(value=repr(sorted_by(kv)).encode()) for kv in groups[-1]]
    settled = [kv for group in groups for kv in sorted(group, key=lambda kv: kv.key)]
    del response.kvs[:]
    response.kvs.extend(settled)
