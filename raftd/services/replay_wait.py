"""Holds a call until the node has replayed what the answer depends on (`raftd.node.log_replay`)."""

import trio

from raftd.node.node import Node
from raftd.shared import errors


async def until_replayed(node: Node, deadline: float, *, only_policy: bool = False) -> None:
    """Wait until the node's state is as new as before its restart. With `only_policy`, or without a quorum,
    wait only for its users and roles. Raises Status."""
    replay = node.replay
    if replay.lacks_policy if only_policy else replay.is_pending:
        with trio.move_on_at(deadline), trio.CancelScope() as scope, node.quorum.cancelling(scope):
            await (replay.policy_done if only_policy else replay.done).wait()
    if replay.lacks_policy or (replay.is_pending and not only_policy and not node.quorum.is_lost):
        raise (errors.TIMEOUT_APPLIED_INDEX if node.has_leader else errors.NO_LEADER).not_done()
