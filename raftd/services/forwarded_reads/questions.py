"""How each kind of read is put to the leader. With its first arguments bound, each is a `Read.forward`."""

from collections.abc import Sequence

from google.protobuf.message import Message

from raftd.kv.mvcc.events import Change
from raftd.node.read import AskLeader, Replies
from raftd.shared.pb.peer_pb2 import ReadRequest
from raftd.watch.hub import EventBatch, Preview


async def ask_for_confirmation(ask: AskLeader) -> bytes:
    """Stand in for a barrier, if this member's users, roles and members are current. The leader's revision is
    then in `Node.ahead`."""
    await ask(ReadRequest(kind=ReadRequest.CONFIRM))
    return b""


async def ask_for_token_renewal(token: str, ask: AskLeader) -> int:
    """Like `ask_for_confirmation`, but return until which second a token is renewed; 0 without a token."""
    reply = await ask(ReadRequest(kind=ReadRequest.CONFIRM, arguments=[token.encode()] if token else []))
    return int(reply.results[0]) if token else 0


async def ask_for_keys(keys: Sequence[bytes], user: str, ask: AskLeader) -> Replies:
    reply = await ask(ReadRequest(kind=ReadRequest.GETS, arguments=keys, user=user))
    return [result or None for result in reply.results]


async def ask_for_response(
    kind: ReadRequest.Kind.ValueType, request: Message, user: str, ask: AskLeader
) -> bytes:
    """Return the response to one of etcd's requests."""
    return (await ask(ReadRequest(kind=kind, arguments=[request.SerializeToString()], user=user))).results[0]


async def ask_for_renewable(leases: Sequence[int], user: str, ask: AskLeader) -> bytes:
    ids = [b"%d" % lease for lease in leases]
    return (await ask(ReadRequest(kind=ReadRequest.RENEWABLE, arguments=ids, user=user))).results[0]


async def ask_for_events(preview: Preview, ask: AskLeader) -> EventBatch:
    bounds = [bound or b"" for key_range in preview.ranges for bound in key_range]
    reply = await ask(
        ReadRequest(
            kind=ReadRequest.EVENTS,
            arguments=bounds,
            first_revision=preview.first,
            wants_prev=preview.wants_prev,
        )
    )
    changes = [
        Change(
            sent.revision,
            sent.key,
            sent.is_delete,
            sent.event,
            sent.event + sent.prev_kv if preview.wants_prev else None,
        )
        for sent in reply.events
    ]
    return EventBatch(preview.first, reply.last_revision, changes)
