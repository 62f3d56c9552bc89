"""Validates serialized etcd requests and turns them into the node's commands and reads. Shared by unary calls
and the session stream."""

import random
from collections.abc import Mapping, Sequence
from typing import Final

from raftd.duties.quota import WRITE_OVERHEAD_BYTES
from raftd.kv.evaluate.parser import parse_single_key_write
from raftd.kv.limits import ADMITTED, Limits
from raftd.kv.requests.validation import (
    check_delete_request,
    check_lease_grant,
    check_plain_get,
    check_plain_put,
    check_put_request,
    check_single_key_write,
    check_size,
    check_txn,
)
from raftd.kv.schema.log_entry import Command, Group
from raftd.serving.frontend.parsing import parse
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import has_put
from raftd.shared.pb import rpc_pb2
from raftd.shared.reasons import Reason
from raftd.shared.session.fast_codec import plain_get, plain_put
from raftd.shared.session.messages import Batch, Kind, Outcome, Result, failure_fields
from raftd.shared.session.messages import Read as ReadRequest

_PUT: Final = int(Kind.PUT)
_REGISTER: Final = int(Kind.REGISTER)
_LEASE_GRANT: Final = int(Kind.LEASE_GRANT)
MEMBER_KINDS: Final = frozenset({Kind.AUTH, Kind.RENEW_TOKENS})
"""The commands that members compose themselves. They need no checks, and no client may send them."""


def not_for_clients(kind: int) -> errors.Error:
    text = f"a command of kind {kind:d} cannot be sent by clients"
    return errors.OwnError(errors.INVALID_ARGUMENT, text, Reason.NOT_FOR_CLIENTS)


def check_command(kind: int, serialized: bytes, limits: Limits = ADMITTED) -> None:
    """Run all stateless checks on a command, in the same order as etcd. Raises Status."""
    write = parse_single_key_write(kind, serialized)
    if write is None:
        _check_fields(kind, serialized, limits)
    else:
        check_single_key_write(write, limits)
    # Check the size last, and for every kind: duplicate and unknown fields go into the log too, and no entry
    # may exceed what a peer link accepts.
    check_size(len(serialized), limits)


def _check_fields(kind: int, serialized: bytes, limits: Limits) -> None:
    match kind:
        case Kind.PUT:
            check_put_request(parse(rpc_pb2.PutRequest, serialized), limits)
        case Kind.DELETE_RANGE:
            check_delete_request(parse(rpc_pb2.DeleteRangeRequest, serialized), limits)
        case Kind.TXN:
            check_txn(parse(rpc_pb2.TxnRequest, serialized), limits)
        case Kind.COMPACT:
            parse(rpc_pb2.CompactionRequest, serialized)
        case Kind.LEASE_GRANT:
            check_lease_grant(parse(rpc_pb2.LeaseGrantRequest, serialized), limits)
        case Kind.LEASE_REVOKE:
            parse(rpc_pb2.LeaseRevokeRequest, serialized)
        case Kind.REGISTER | Kind.CLOSE:
            pass
        case _:
            raise not_for_clients(kind).status()


Get = tuple[int, bytes, int]
"""The id of a get, its key, and `remaining_ms`."""
ReadGroup = tuple[bool, int, int]
"""What gets must have in common to be batched: `serializable`, `min_revision` and the client."""


def plain_gets(
    requests: Sequence[ReadRequest],
) -> tuple[Mapping[ReadGroup, Sequence[Get]], Sequence[ReadRequest]]:
    """Separate the common case, a get of one key's latest version, from all other reads."""
    gets: dict[ReadGroup, list[Get]] = {}
    others = []
    for request in requests:
        read_id, serialized, txn, min_revision, remaining_ms, client = request
        if txn or (get := plain_get(serialized)) is None or not _is_valid_get(get[0]):
            others.append(request)
        else:
            key, is_serializable = get
            gets.setdefault((is_serializable, min_revision, client), []).append((read_id, key, remaining_ms))
    return gets, others


def _is_valid_get(key: bytes) -> bool:
    """An invalid get is treated like any other range, whose validation then reports the error."""
    try:
        check_plain_get(key)
    except Status:
        return False
    return True


def check_batch(
    batch: Batch, limits: Limits = ADMITTED, is_members_own: bool = False
) -> tuple[Group, Sequence[Result]]:
    """Return the valid commands of a batch, and error results for the rest.

    This is where a `Batch`, the form on the wire, becomes a `Group`, the form in the log. A plain put is
    split into its key and value here, once, so that nothing later has to parse it.
    """
    session = batch.session
    refused = []
    sequences, kinds, keys, requests = [], [], [], []
    for sequence, kind, request in zip(batch.sequences, batch.kinds, batch.requests, strict=True):
        try:
            key, logged = _decode_command(session, kind, request, limits, is_members_own)
        except Status as status:
            refused.append(Result(session, sequence, *failure_fields(status)))
            continue
        sequences.append(sequence)
        kinds.append(kind)
        keys.append(key)
        requests.append(logged)
    columns = tuple(sequences), bytes(kinds), tuple(keys), tuple(requests)
    return Group(session, batch.first_outstanding, *columns), refused


def _decode_command(
    session: int, kind: int, serialized: bytes, limits: Limits, is_members_own: bool
) -> tuple[bytes, bytes]:
    """Validate a request from a session stream, and return it in its logged form: the key and the value of a
    plain put, or else no key and the request. Raises Status."""
    if (kind == _REGISTER) != (session == 0):
        raise Status(errors.INVALID_ARGUMENT, "session 0 is only for commands that register a session")
    if kind == _PUT and (put := plain_put(serialized)) is not None:
        check_plain_put(put[0], put[1], limits)
        check_size(len(serialized), limits)
        return put
    if not (is_members_own and kind in MEMBER_KINDS):
        check_command(kind, serialized, limits)
    return b"", assign_lease_id(kind, serialized)


def has_new_data(kind: int, serialized: bytes) -> bool:
    """True if a command grows the data, and so is refused during a NOSPACE alarm. A delete does not count,
    because after a compaction it has freed more space than it took."""
    if kind == Kind.TXN:
        return has_put(rpc_pb2.TxnRequest.FromString(serialized))
    return kind in (Kind.PUT, Kind.LEASE_GRANT)


def has_data_changes(kind: int) -> bool:
    """True if a command is refused while it is unknown which members' data is correct."""
    return kind not in (Kind.REGISTER, Kind.CLOSE)


def costs_of(group: Group) -> list[int]:
    """Return what each command counts against the quota."""
    return [
        WRITE_OVERHEAD_BYTES + len(key) + len(request) if has_new_data(kind, request) else 0
        for kind, key, request in zip(group.kinds, group.keys, group.requests, strict=True)
    ]


def without_new_data(group: Group) -> tuple[Group, Sequence[Result]]:
    """Return the commands of a group that add no data, and error results for the rest."""
    return split_allowed(group, [not cost for cost in costs_of(group)], errors.NO_SPACE)


def without_changes(group: Group) -> tuple[Group, Sequence[Result]]:
    """Return the commands of a group that change no data, and error results for the rest."""
    return split_allowed(group, [not has_data_changes(kind) for kind in group.kinds], errors.CORRUPT)


def split_allowed(
    group: Group, allowed: Sequence[bool], error: errors.Error
) -> tuple[Group, Sequence[Result]]:
    """Return the allowed commands of a group, and results with `error` for the rest."""
    accepted, refused = [], []
    for is_allowed, sequence, kind, key, request in zip(
        allowed, group.sequences, group.kinds, group.keys, group.requests, strict=True
    ):
        if is_allowed:
            accepted.append(Command(kind, sequence, request, key))
        else:
            refused.append(Result(group.session, sequence, *error, outcome=Outcome.NOT_DONE))
    return Group.of(group.session, group.first_outstanding, accepted), refused


def assign_lease_id(kind: int, serialized: bytes) -> bytes:
    """Give a lease grant without an id a random one; return any other request unchanged. The first node to
    see the request does this, because applying an entry must be deterministic. The request must have passed
    `check_command`."""
    if kind == _LEASE_GRANT:
        request = rpc_pb2.LeaseGrantRequest.FromString(serialized)
        if request.ID == 0:
            request.ID = random.randrange(1, 1 << 63)
            return request.SerializeToString()
    return serialized
