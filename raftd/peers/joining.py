"""Asks an existing cluster to admit this node as a member."""

import math
from collections.abc import Collection

import trio

from raftd.peers.bootstrap import Dial
from raftd.peers.links import FORKS_LEVEL
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, REQUEST_TIMEOUT_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.reasons import Reason
from raftd.shared.tls.handshake_errors import is_refusal
from raftd.store import ClusterIdentity, Member, Removed, StoreRefused

log = get_logger()

_PERMANENT_CODES = (errors.FAILED_PRECONDITION, errors.UNIMPLEMENTED)
"""Status codes of refusals that need an operator's attention."""
_CHANGE = peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name["ChangeMembers"]


async def ask_to_join(
    me: Member,
    token: str,
    addresses: Collection[str],
    dial: Dial,
    replace_after_s: float = 0.0,
    cluster_id: int = 0,
) -> peer_pb2.MemberChangeReply:
    """Ask the members at these addresses in turn until one admits this node: as a member that was added, or
    in place of the member with the same name, once that member has been silent for `replace_after_s`.
    `cluster_id` is the cluster of this node's data, if it has any. Raises like `ask_members`."""
    request = peer_pb2.MemberChange(
        action=peer_pb2.MemberChange.JOIN,
        name=me.name,
        peer_urls=me.peer_urls,
        client_urls=me.client_urls,
        directory_id=me.id,
        cluster_token=token,
        replace_after_ms=math.ceil(replace_after_s * 1000),
        cluster_id=cluster_id,
    )
    return await ask_members(request, addresses, dial, "waiting to join the cluster")


async def ask_members(
    request: peer_pb2.MemberChange, addresses: Collection[str], dial: Dial, event: str
) -> peer_pb2.MemberChangeReply:
    """Retry a membership change until it succeeds. Each distinct refusal, and each unreachable address, is
    logged once as `event`. Raises Removed if this node was removed, and StoreRefused if its data belongs to
    another lineage."""
    request.remaining_ms = int(REQUEST_TIMEOUT_S * 1000)
    logged: set[str] = set()
    while True:
        for address in addresses:
            try:
                async with dial(address) as channel:
                    reply: peer_pb2.MemberChangeReply = await channel.unary(
                        _CHANGE, request, timeout=REQUEST_TIMEOUT_S
                    )
                    return reply
            except Status as failed:
                # With any other code, the removed member is the one that forwarded this request, not this
                # node.
                if failed.reason is Reason.MEMBER_REMOVED and failed.code == errors.NOT_FOUND:
                    raise Removed(failed.text) from None
                if failed.reason is Reason.DATA_OF_OTHER_LINEAGE:
                    raise StoreRefused(failed.text) from None
                # Transient errors have many different texts, so deduplicate them by address.
                log_key = failed.text if failed.code in _PERMANENT_CODES or is_refusal(failed) else address
                if log_key not in logged:
                    logged.add(log_key)
                    log.warning(event, member=address, reason=failed.text)
        await trio.sleep(INTERVAL_S)


def check_removal(removed: Removed, own: ClusterIdentity | None) -> None:
    """Raise StoreRefused unless a removal proves that the cluster has all of this node's writes. `own` is the
    membership in this node's data. It is None if that record is lost; the cluster then could not tell whether
    it was forced without this node."""
    if own is None or own.payload_format < FORKS_LEVEL:
        raise StoreRefused(
            f"{removed.text}: move its data directory aside, and start it with an empty one"
        ) from None
