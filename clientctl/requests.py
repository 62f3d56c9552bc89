"""Builds etcd requests from Python values, for the client library and the command line.

Keys and values are bytes; a str is encoded as UTF-8. Values that cannot be encoded in a request raise
ValueError or TypeError. All other validation is left to the server.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Literal, Protocol, SupportsIndex

from clientctl.arguments.key_ranges import Data as Data
from clientctl.arguments.key_ranges import key_range as key_range
from clientctl.arguments.key_ranges import to_bytes as to_bytes
from raftd.shared.etcd.key_ranges import prefix_end as prefix_end
from raftd.shared.etcd.transactions import is_read_only as is_read_only  # part of this module's API
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantResponse,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
)

__all__ = [
    "CompareTarget",
    "Comparison",
    "Consistency",
    "Data",
    "Operation",
    "SortOrder",
    "SortTarget",
    "WatchFilter",
    "compare",
    "delete_request",
    "put_request",
    "range_request",
    "txn_request",
]

Consistency = Literal["linearizable", "serializable"]
SortTarget = Literal["key", "version", "create", "mod", "value"]
SortOrder = Literal["none", "ascend", "descend"]
CompareTarget = Literal["version", "create", "mod", "value", "lease"]
Comparison = Literal["=", "!=", "<", ">"]
WatchFilter = Literal["noput", "nodelete"]
Operation = PutRequest | RangeRequest | DeleteRangeRequest | TxnRequest

_SORT_TARGETS = {
    "key": RangeRequest.KEY,
    "version": RangeRequest.VERSION,
    "create": RangeRequest.CREATE,
    "mod": RangeRequest.MOD,
    "value": RangeRequest.VALUE,
}
_SORT_ORDERS = {
    "none": RangeRequest.NONE,
    "ascend": RangeRequest.ASCEND,
    "descend": RangeRequest.DESCEND,
}
_FILTERS = {"noput": WatchCreateRequest.NOPUT, "nodelete": WatchCreateRequest.NODELETE}
_SERIALIZABLE = {"linearizable": False, "serializable": True}
_COMPARISONS = {
    "=": Compare.EQUAL,
    "!=": Compare.NOT_EQUAL,
    "<": Compare.LESS,
    ">": Compare.GREATER,
}


TXN_NESTING_MAX: Final = 40
"""The deepest nesting of transactions. protobuf decodes messages up to 100 levels deep, which rules out a
request with 50 nested transactions, and the reply to one with 49."""


class _HasId(Protocol):
    @property
    def id(self) -> int: ...


LeaseId = int | _HasId | LeaseGrantResponse
"""A lease id, a `Lease` from `Client.lease`, or the reply of `Client.lease_grant`."""


def id_of(lease: LeaseId | None) -> int:
    """Return the id of a lease; 0 for none. Raises TypeError."""
    if lease is None or isinstance(lease, int):
        return lease or 0
    lease_id = getattr(lease, "id", getattr(lease, "ID", lease))
    if not isinstance(lease_id, SupportsIndex):
        raise TypeError(f"a lease or its id is needed, not {type(lease).__name__}")
    return lease_id.__index__()


def put_request(
    key: Data,
    value: Data = b"",
    *,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
    lease: LeaseId = 0,
) -> PutRequest:
    """Return the request for a put. The arguments are as in `Client.put`."""
    return PutRequest(
        key=to_bytes(key),
        value=to_bytes(value),
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
        lease=id_of(lease),
    )


def range_request(
    key: Data,
    range_end: Data | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    limit: int = 0,
    revision: int = 0,
    sort_by: SortTarget = "key",
    order: SortOrder = "none",
    consistency: Consistency = "linearizable",
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> RangeRequest:
    """Return the request for a read. The arguments are as in `Client.get`."""
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    return RangeRequest(
        key=start,
        range_end=end,
        limit=limit,
        revision=revision,
        sort_target=_look_up_choice("sort_by", _SORT_TARGETS, sort_by),
        sort_order=_look_up_choice("order", _SORT_ORDERS, order),
        serializable=_look_up_choice("consistency", _SERIALIZABLE, consistency),
        keys_only=keys_only,
        count_only=count_only,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
    )


def delete_request(
    key: Data = b"",
    *,
    range_end: Data | None = None,
    prefix: bool = False,
    from_key: bool = False,
    all_keys: bool = False,
    prev_kv: bool = False,
) -> DeleteRangeRequest:
    """Return the request for a delete. The arguments are as in `Client.delete`."""
    if all_keys and (to_bytes(key) or range_end is not None):
        raise ValueError("all_keys cannot be used with a key or range_end")
    if (prefix or from_key) and not (all_keys or to_bytes(key)):
        raise ValueError("the key is empty; if you mean all keys, pass all_keys=True instead")
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key or (all_keys and not prefix))
    return DeleteRangeRequest(key=start, range_end=end, prev_kv=prev_kv)


def watch_request(
    key: Data,
    range_end: Data | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    start_revision: int = 0,
    prev_kv: bool = False,
    filters: Iterable[WatchFilter] = (),
    progress_notify: bool = False,
    fragment: bool = False,
) -> WatchCreateRequest:
    """Return the request for a watch. The arguments are as in `Client.watch`."""
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    return WatchCreateRequest(
        key=start,
        range_end=end,
        start_revision=start_revision,
        prev_kv=prev_kv,
        filters=[_look_up_choice("filters", _FILTERS, name) for name in filters],
        progress_notify=progress_notify,
        fragment=fragment,
    )


def compare(key: Data, target: CompareTarget, comparison: Comparison, value: int | Data) -> Compare:
    """Return a condition of a transaction. `compare("k", "version", "=", 0)` means: the key does not exist.

    `value` is a number for every target but "value", which takes bytes or str.
    """
    result = _look_up_choice("comparison", _COMPARISONS, comparison)
    key_bytes = to_bytes(key)
    if target == "value":
        if isinstance(value, int):
            raise TypeError("a value is compared with bytes or str")
        return Compare(result=result, target=Compare.VALUE, key=key_bytes, value=to_bytes(value))
    if not isinstance(value, int):
        raise TypeError(f"a key's {target} is compared with a number")
    match target:
        case "version":
            return Compare(result=result, target=Compare.VERSION, key=key_bytes, version=value)
        case "create":
            return Compare(result=result, target=Compare.CREATE, key=key_bytes, create_revision=value)
        case "mod":
            return Compare(result=result, target=Compare.MOD, key=key_bytes, mod_revision=value)
        case "lease":
            return Compare(result=result, target=Compare.LEASE, key=key_bytes, lease=value)
        case _:
            raise ValueError(f"target: {target!r} is none of version, create, mod, value, lease")


def txn_request(
    conditions: Iterable[Compare], success: Iterable[Operation] = (), failure: Iterable[Operation] = ()
) -> TxnRequest:
    """Return the request for a transaction: `success` if all `conditions` hold, else `failure`.

    Operations may themselves be transactions, nested up to `TXN_NESTING_MAX` deep.
    """
    return TxnRequest(
        compare=conditions,
        success=[_request_op(operation) for operation in success],
        failure=[_request_op(operation) for operation in failure],
    )


def check_nesting(request: TxnRequest, depth: int = 0) -> None:
    """Raise ValueError if transactions are nested too deeply. `depth` is the depth of `request` itself."""
    if depth > TXN_NESTING_MAX:
        raise ValueError(f"more than {TXN_NESTING_MAX} levels of nested transactions")
    for operation in (*request.success, *request.failure):
        if operation.WhichOneof("request") == "request_txn":
            check_nesting(operation.request_txn, depth + 1)


def _look_up_choice[Value](name: str, values: Mapping[str, Value], choice: str) -> Value:
    if choice not in values:
        raise ValueError(f"{name}: {choice!r} is none of {', '.join(values)}")
    return values[choice]


def _request_op(operation: Operation) -> RequestOp:
    match operation:
        case PutRequest():
            return RequestOp(request_put=operation)
        case RangeRequest():
            return RequestOp(request_range=operation)
        case DeleteRangeRequest():
            return RequestOp(request_delete_range=operation)
        case TxnRequest():
            check_nesting(operation, 1)
            return RequestOp(request_txn=operation)
        case _:
            raise TypeError(f"{type(operation).__name__} is not a transaction operation")
