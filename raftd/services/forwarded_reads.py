"""The leader's end of `Peer.Read`, by which a member of an earlier release serves its clients while it is
behind. This release makes no such call."""

from functools import partial
from typing import Final

from raftd import config
from raftd.kv import StateMachine
from raftd.kv.auth.token_renewals import renewed_until_s
from raftd.kv.mvcc.events import read_changes
from raftd.kv.requests.ranges import LargeReplyExpected
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Cost, Read, run_read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.parsing import is_slow_to_check, parse
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.peer_pb2 import ReadReply, ReadRequest
from raftd.shared.session.hedging import REFUSALS
from raftd.watch.event_buffer import size_bytes
from raftd.watch.range_index import RangeIndex

REPLY_BYTES_MAX: Final = config.MAX_READ_BATCH_BYTES
"""A larger range would take the bandwidth that the member needs to catch up, so it waits for that."""
_NEEDS_OWN_STATE: Final = errors.Error(
    errors.FAILED_PRECONDITION, "raftd: the member must catch up before it can answer this read"
)
_SCANS: Final = (ReadRequest.TIME_TO_LIVE, ReadRequest.LEASES)


async def answer_read(node: Node, request: ReadRequest, member: int) -> bytes:
    """Execute a read that another member has validated, and return a serialized ReadReply. Raises Status."""
    if request.min_revision > node.revision:  # a client may name any revision, and must not tie up a call
        raise _NEEDS_OWN_STATE.status()
    is_scan = request.kind in _SCANS or any(map(is_slow_to_check, request.arguments))
    read = Read(
        partial(_run, node.state_machine, request),
        cost=Cost.SCAN if is_scan else Cost.SMALL if request.kind == ReadRequest.GETS else Cost.RANGE,
        linearizable=request.needs_read_index,
        min_applied_index=request.min_applied_index,
        min_revision=request.min_revision,
        client=member,
    )
    return await run_read(node.read, read)


def _run(machine: StateMachine, request: ReadRequest, reader: Reader, budget: Budget) -> bytes:
    state = State.load(reader)
    reply = ReadReply(revision=state.revision, compacted_revision=state.compacted_revision)
    try:
        if request.kind == ReadRequest.EVENTS:
            _check_policy(machine, request, reader)
            _add_events(reply, request, reader)
        else:
            reply.results.extend(_results(machine, request, reader))
    except LargeReplyExpected:
        raise _NEEDS_OWN_STATE.status() from None
    except Status as refusal:
        if refusal.code not in (*REFUSALS, errors.UNAUTHENTICATED):
            raise
        reply.code, reply.text = refusal.code, refusal.text
    return reply.SerializeToString()


def _results(machine: StateMachine, request: ReadRequest, reader: Reader) -> list[bytes]:
    arguments, user = list(request.arguments), request.user
    etcd_request = arguments[0] if arguments else b""
    match request.kind:
        case ReadRequest.CONFIRM:
            _check_policy(machine, request, reader)
            members_index, _, _ = machine.members(reader) or (0, 0, b"")
            if members_index > request.applied_index:
                raise _NEEDS_OWN_STATE.status()
            return [b"%d" % renewed_until_s(reader, token.decode()) for token in arguments]
        case ReadRequest.GETS:
            return [found or b"" for found in machine.get_all(reader, arguments, user)]
        case ReadRequest.RANGE:
            keys = parse(rpc_pb2.RangeRequest, etcd_request)
            return [b"".join(machine.range(reader, keys, REPLY_BYTES_MAX, user))]
        case ReadRequest.TXN:
            txn = parse(rpc_pb2.TxnRequest, etcd_request)
            return [b"".join(machine.read_txn(reader, txn, REPLY_BYTES_MAX, user))]
        case ReadRequest.TIME_TO_LIVE:
            lease = parse(rpc_pb2.LeaseTimeToLiveRequest, etcd_request)
            return [machine.lease_time_to_live(reader, lease, user).SerializeToString()]
        case ReadRequest.LEASES:
            return [machine.lease_leases(reader, user).SerializeToString()]
        case ReadRequest.RENEWABLE:
            return [b"%d" % machine.check_keep_alives(reader, list(map(int, arguments)), user)]
    raise _NEEDS_OWN_STATE.status()  # a kind of a later release


def _check_policy(machine: StateMachine, request: ReadRequest, reader: Reader) -> None:
    """Raise Status if the sender has missed a change of users or roles."""
    policy = machine.policy(reader)
    if (policy.revision, policy.enabled) != (request.policy_revision, request.has_users):
        raise _NEEDS_OWN_STATE.status()


def _add_events(reply: ReadReply, request: ReadRequest, reader: Reader) -> None:
    """Add whole revisions, until they would fill a stream's outbox, or enough history has been searched."""
    # The previous values of a revision are gone as soon as that revision is the compacted one.
    if request.first_revision <= reply.compacted_revision:
        return
    watched: RangeIndex[None] = RangeIndex()
    for start, end in zip(request.arguments[::2], request.arguments[1::2], strict=True):
        watched.add((start, end or None), None)
    searched_bytes = added_bytes = revision = 0
    reply.last_revision = reply.revision
    for change in read_changes(reader, request.first_revision, wants_prev=request.wants_prev):
        is_enough = added_bytes >= config.WATCH_OUTBOX_BYTES or searched_bytes >= REPLY_BYTES_MAX
        if is_enough and change.revision > revision:
            reply.last_revision = revision
            return
        revision = change.revision
        searched_bytes += size_bytes(change)
        if any(watched.matching(change.key)):
            added_bytes += size_bytes(change)
            if added_bytes > REPLY_BYTES_MAX:
                raise _NEEDS_OWN_STATE.status()
            reply.events.add(
                revision=revision,
                key=change.key,
                is_delete=change.is_delete,
                event=change.event,
                prev_kv=(change.with_prev or b"")[len(change.event) :],
            )
