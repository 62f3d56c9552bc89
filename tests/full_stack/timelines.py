"""Checks that no node contradicts itself: whatever one of its replies shows is in its state from then on.

All connections read that one state, so this also finds a contradiction that no client happens to look for.
"""

from functools import partial

from raftd.node.node import Node
from raftd.services.auth.authentication import Authenticator
from raftd.shared.pb.rpc_pb2 import CompactionRequest, CompactionResponse
from raftd.shared.transport.call import Call
from tests.full_stack.story import Story

POLICY_CHANGES = ("UserAdd", "UserDelete", "UserChangePassword", "RoleAdd", "RoleDelete", "UserRevokeRole")
"""Each raises the policy's revision if it succeeds."""


def check_timelines(story: Story) -> None:
    """Check the replies to all unary calls of etcd's API from now on."""
    enter = Authenticator._start_call

    def observed(authenticator: Authenticator, rule, request, call: Call, policy) -> None:
        node = authenticator._node
        if not call.method.path.startswith("/raftd."):
            call.at_end(partial(_check, story, node, call, node.revision, node.policy.revision))
        enter(authenticator, rule, request, call, policy)

    Authenticator._start_call = observed


def _check(story: Story, node: Node, call: Call, revision_before: int, policy_before: int) -> None:
    if call.status is not None or call.reply is None:
        return
    story.count("replies held against their node's state")
    name = call.method.path.rpartition("/")[2]
    shown = CompactionResponse.FromString(bytes(call.reply)).header.revision  # every reply begins alike
    if shown and not revision_before <= shown <= node.revision:
        story.fail(
            "two timelines", f"{name} shows revision {shown}, not {revision_before} to {node.revision}"
        )
    if (
        name == "Compact"
        and CompactionRequest.FromString(call.request).revision > node.tables.compacted_revision
    ):
        story.fail("two timelines", "a node lacks a compaction that it has acknowledged")
    if name in POLICY_CHANGES and node.policy.revision <= policy_before:
        story.fail("two timelines", f"a node lacks a {name} that it has acknowledged")
