"""Describes a serialized request by its keys and names, never by its values or passwords."""

from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.pb import auth_pb2, election_pb2, keys_pb2, lock_pb2, rpc_pb2
from raftd.shared.session.kinds import Kind

LOGGED_BYTES: Final = 200
"""Names, keys and prefixes are cut to this length."""
PREFIX_DEPTH: Final = 3

OF_KIND: Final[dict[int, str]] = {
    Kind.PUT: "Put",
    Kind.DELETE_RANGE: "DeleteRange",
    Kind.TXN: "Txn",
    Kind.COMPACT: "Compact",
    Kind.LEASE_GRANT: "LeaseGrant",
    Kind.LEASE_REVOKE: "LeaseRevoke",
}
"""An operation is named by its gRPC method. This maps the kinds of a session stream's commands to those
names."""

_METHODS: Final = {
    method.name: method
    for file in (rpc_pb2, auth_pb2, lock_pb2, election_pb2, keys_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
_OF_REQUEST_OP: Final = {
    "request_range": "Range",
    "request_put": "Put",
    "request_delete_range": "DeleteRange",
}


class Keys(NamedTuple):
    """A key, or with `range_end` a range, and what is done to it."""

    operation: str
    key: bytes
    range_end: bytes = b""
    lease: int = 0


def parsed(operation: str, message: bytes, *, is_reply: bool = False) -> Any:
    """Return an operation's request or reply; None if it is malformed or the operation is unknown."""
    method = _METHODS.get(operation)
    if method is None:
        return None
    try:
        return GetMessageClass(method.output_type if is_reply else method.input_type).FromString(message)
    except DecodeError:
        return None


def keys_of(operation: str, request: Any, reply: Any = None) -> list[Keys]:
    """Return the keys of a parsed request. For a transaction, these are the keys of the branches that `reply`
    shows to have run, or else of all branches."""
    if isinstance(request, rpc_pb2.TxnRequest):
        return _keys_of_txn(request, reply)
    if isinstance(request, rpc_pb2.WatchRequest):
        request = request.create_request
    # Proclaim and Resign have their key in the field `leader`.
    request = getattr(request, "leader", request)
    key = getattr(request, "key", None) or getattr(request, "name", None)
    if not isinstance(key, bytes) or not key:
        return []
    return [Keys(operation, key, getattr(request, "range_end", b""), getattr(request, "lease", 0))]


def _keys_of_txn(request: rpc_pb2.TxnRequest, reply: rpc_pb2.TxnResponse | None) -> list[Keys]:
    steps = [*request.success, *request.failure]
    if reply is not None:
        steps = list(request.success if reply.succeeded else request.failure)
    responses = () if reply is None else reply.responses
    found: list[Keys] = []
    for index, step in enumerate(steps):
        field = step.WhichOneof("request")
        if field == "request_txn":
            inner = responses[index].response_txn if index < len(responses) else None
            found += _keys_of_txn(step.request_txn, inner)
        elif field is not None:
            found += keys_of(_OF_REQUEST_OP[field], getattr(step, field))
    return found


def first_keys(operation: str, request: bytes) -> Keys | None:
    """Return the first key or range of a serialized request, if it has any."""
    message = parsed(operation, request)
    while isinstance(message, rpc_pb2.TxnRequest):  # it may have thousands of operations
        steps = message.success or message.failure
        field = steps[0].WhichOneof("request") if steps else None
        message = None if field is None else getattr(steps[0], field)
    found = keys_of(operation, message)
    return found[0] if found else None


def is_read(operation: str, request: bytes) -> bool:
    """True for a range or a transaction that changes nothing."""
    if operation == "Txn" and (txn := parsed(operation, request)) is not None:
        return is_read_only(txn)
    return operation == "Range"


def prefix_of(key: bytes) -> bytes:
    """Return the folder under which a key is counted; a key without a folder is counted under itself."""
    key = key[:LOGGED_BYTES]
    end = 0
    for _ in range(PREFIX_DEPTH):
        end = key.find(b"/", max(end, 1)) + 1 or end
    return key[:end] or key


def as_text(key: bytes) -> str:
    """Return a key for a log, with escapes for bytes that are not UTF-8."""
    return key.decode("utf-8", "backslashreplace")


def logged_range(keys: Keys | None) -> dict[str, str]:
    """Return the fields for a key or range in the server's log, shortened if they are long."""
    fields = {} if keys is None else {"key": keys.key, "range_end": keys.range_end}
    return {name: as_text(key[:LOGGED_BYTES]) for name, key in fields.items() if key}
