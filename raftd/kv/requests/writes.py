"""Put and DeleteRange, alone and inside a transaction. All checks come before any write."""

import math

from raftd.kv.mvcc.store import MvccStore
from raftd.shared.errors import KEY_NOT_FOUND, LEASE_NOT_FOUND, Status
from raftd.shared.pb import rpc_pb2


def check_put_alone(store: MvccStore, request: rpc_pb2.PutRequest) -> None:
    """Check a put outside a transaction: there etcd looks for the lease first, inside one for the key."""
    if not store.lease_exists(request.lease):
        raise Status(*LEASE_NOT_FOUND)
    if (request.ignore_value or request.ignore_lease) and not store.exists(request.key):
        raise Status(*KEY_NOT_FOUND)


def execute_put(store: MvccStore, request: rpc_pb2.PutRequest, response: rpc_pb2.PutResponse) -> None:
    """Execute a put that has passed all checks, and fill `response`."""
    value, lease = request.value, request.lease
    if request.prev_kv or request.ignore_value or request.ignore_lease:
        previous = store.get(request.key)
        assert previous is not None or not (request.ignore_value or request.ignore_lease), request.key
        if previous is not None:
            if request.ignore_value:
                value = previous.value
            if request.ignore_lease:
                lease = previous.lease
            if request.prev_kv:
                response.prev_kv.CopyFrom(previous)
    response.header.revision = store.put(request.key, value, lease)


def execute_delete_range(
    store: MvccStore,
    request: rpc_pb2.DeleteRangeRequest,
    response: rpc_pb2.DeleteRangeResponse,
    at_once_max: float = math.inf,
) -> None:
    """Execute a delete and fill `response`. `header.revision` moves only if this or an earlier operation has
    changed something. `at_once_max` is that of `MvccStore.delete_range`."""
    if request.prev_kv:
        response.prev_kvs.extend(store.key_values(request.key, request.range_end))
    response.deleted = store.delete_range(request.key, request.range_end, at_once_max)
    response.header.revision = store.revision
