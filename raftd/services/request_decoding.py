"""Serialized etcd requests, checked and turned into the commands and reads that the node takes. Unary calls
and the session stream use the same functions.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftd.kv.evaluate.parser import parse_single_key_write
from raftd.kv.limits import ADMITTED, Limits
from raftd.kv.requests.validation import (
    check_delete_range,
    check_lease_grant,
    check_put,
    check_size,
    check_txn,
)
from raftd.kv.schema.log_entry import Command, Group
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import has_put
from raftd.shared.frontend.parsing import parse
from raftd.shared.pb import rpc_pb2
from raftd.shared.session_stream.fast_codec import plain_get, plain_put
from raftd.shared.session_stream.messages import Batch, Kind, Outcome, Result
from raftd.shared.session_stream.messages import Read as ReadRequest

_PUT: Final = int(Kind.PUT)
_REGISTER: Final = int(Kind.REGISTER)
_LEASE_GRANT: Final = int(Kind.LEASE_GRANT)


def check_command(kind: int, serialized: bytes, limits: Limits = ADMITTED) -> None:
    """Check everything about a command that needs no state, in etcd's order. Raises Status."""
    write = parse_single_key_write(kind, serialized)
    if write is None or write.size > limits.max_txn_operations:
        _check_fields(kind, serialized, limits)
    # Checked last and for every kind: repeated and unknown fields go into the log as well, and no entry may
    # get larger than a link carries (hazard 90).
    check_size(len(serialized), limits)


def _check_fields(kind: int, serialized: bytes, limits: Limits) -> None:
    match kind:
        case Kind.PUT:
            check_put(parse(rpc_pb2.PutRequest, serialized), limits)
        case Kind.DELETE_RANGE:
            check_delete_range(parse(rpc_pb2.DeleteRangeRequest, serialized), limits)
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
            raise Status(errors.INVALID_ARGUMENT, f"a command of kind {kind} is not for clients to send")


Get = tuple[int, bytes, int]
"""The id of a get, its key, and `remaining_ms`."""
ReadGroup = tuple[bool, int, int]
"""What gets must share to be read together: `serializable`, `min_revision` and their client."""


def plain_gets(
    requests: Sequence[ReadRequest],
) -> tuple[Mapping[ReadGroup, Sequence[Get]], Sequence[ReadRequest]]:
    """Separate reads of the latest version of one key, which most are, from all other reads."""
    gets: dict[ReadGroup, list[Get]] = {}
    others = []
    for request in requests:
        read_id, serialized, txn, min_revision, remaining_ms, client = request
        if txn or (get := plain_get(serialized)) is None:
            others.append(request)
        else:
            key, is_serializable = get
            gets.setdefault((is_serializable, min_revision, client), []).append((read_id, key, remaining_ms))
    return gets, others


def check_batch(batch: Batch, limits: Limits = ADMITTED) -> tuple[Group, Sequence[Result]]:
    """Return the valid commands of a batch, and the refusals of the others."""
    session, refused = batch.session, []
    sequences, kinds, keys, requests = [], [], [], []
    for sequence, kind, request in zip(batch.sequences, batch.kinds, batch.requests, strict=True):
        put = plain_put(request) if kind == _PUT and session else None
        try:
            key, logged = (b"", _checked(session, kind, request, limits)) if put is None else put
        except Status as status:
            refused.append(Result(session, sequence, status.code, status.text))
            continue
        sequences.append(sequence)
        kinds.append(kind)
        keys.append(key)
        requests.append(logged)
    columns = tuple(sequences), bytes(kinds), tuple(keys), tuple(requests)
    return Group(session, batch.first_outstanding, *columns), refused


def _checked(session: int, kind: int, serialized: bytes, limits: Limits) -> bytes:
    """Return a request of a session stream as it goes into the log. Raises Status."""
    if (kind == _REGISTER) != (session == 0):
        raise Status(errors.INVALID_ARGUMENT, "session 0 is for commands that register a session, only")
    check_command(kind, serialized, limits)
    return completed(kind, serialized)


def adds_data(kind: int, serialized: bytes) -> bool:
    """True if a command makes the data grow, so that it is refused while a member lacks space. A delete frees
    more than it takes, once it is compacted."""
    if kind == Kind.TXN:
        return has_put(rpc_pb2.TxnRequest.FromString(serialized))
    return kind in (Kind.PUT, Kind.LEASE_GRANT)


def changes_data(kind: int, serialized: bytes) -> bool:
    """True if a command is refused while nobody knows which members' data are right."""
    return kind not in (Kind.REGISTER, Kind.CLOSE)


def without_new_data(group: Group) -> tuple[Group, Sequence[Result]]:
    """Return the commands of a group that add no data, and the refusals of the others."""
    return _without(group, adds_data, errors.NO_SPACE)


def without_changes(group: Group) -> tuple[Group, Sequence[Result]]:
    """Return the commands of a group that change no data, and the refusals of the others."""
    return _without(group, changes_data, errors.CORRUPT)


def _without(
    group: Group, is_refused: Callable[[int, bytes], bool], error: errors.Error
) -> tuple[Group, Sequence[Result]]:
    accepted, refused = [], []
    for sequence, kind, key, request in zip(
        group.sequences, group.kinds, group.keys, group.requests, strict=True
    ):
        if is_refused(kind, request):
            refused.append(Result(group.session, sequence, *error, outcome=Outcome.NOT_DONE))
        else:
            accepted.append(Command(kind, sequence, request, key))
    return Group.of(group.session, group.first_outstanding, accepted), refused


def completed(kind: int, serialized: bytes) -> bytes:
    """Return the request as it goes into the log. A lease that the client has not named gets its id here,
    from the first node that sees the request, because applying an entry must not depend on chance. The
    request has passed `check_command`."""
    if kind == _LEASE_GRANT:
        request = rpc_pb2.LeaseGrantRequest.FromString(serialized)
        if request.ID == 0:
            request.ID = random.randrange(1, 1 << 63)
            return request.SerializeToString()
    return serialized
