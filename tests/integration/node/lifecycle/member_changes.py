"""Applies changes to the members of an example cluster."""

import pytest

from raftd.duties.member_rules import ClusterView, apply_change
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.peer_pb2 import MemberChange
from raftd.store import ClusterIdentity, Member, MemberRole
from raftd.store.meta.membership import decode_membership, encode_membership

NEW_ID = 77


def member(number: int, role: MemberRole = MemberRole.VOTER, name: str | None = None) -> Member:
    name = f"n{number}" if name is None else name
    return Member(number, name, (f"http://10.0.0.{number}:2380",), (f"http://10.0.0.{number}:2379",), role)


CLUSTER = ClusterIdentity(1, (member(1), member(2), member(3)))
ALL = ClusterView(reachable=(1, 2, 3), caught_up=(2, 3), new_id=NEW_ID)


def change(
    action: str, cluster: ClusterIdentity = CLUSTER, view: ClusterView = ALL, **fields: object
) -> ClusterIdentity:
    after, _ = apply_change(cluster, MemberChange(action=MemberChange.Action.Value(action), **fields), view)
    assert decode_membership(encode_membership(after), "log", 1) == after
    return after


def refusal(action: str, *arguments: object, **fields: object) -> tuple[int, str]:
    with pytest.raises(Status) as refused:
        change(action, *arguments, **fields)
    assert refused.value.known_outcome == Outcome.NOT_DONE
    return refused.value.code, refused.value.text
