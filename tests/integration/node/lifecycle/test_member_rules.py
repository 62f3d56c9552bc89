"""The result of each membership change, and the texts of refusals."""

import pytest

from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.duties.member_rules import ClusterView, apply_change
from raftd.kv import TABLES, StateMachine
from raftd.node.membership import Membership
from raftd.shared import errors
from raftd.shared.pb.peer_pb2 import MemberChange
from raftd.store import ClusterIdentity, Member, MemberRole
from raftd.store.meta.membership import decode_membership, encode_membership
from tests.integration.node.lifecycle.member_changes import CLUSTER, NEW_ID, change, member, refusal
from tests.support.kv.memory_transaction import MemoryTransaction


def test_a_new_member_is_a_learner_at_first() -> None:
    urls = ["http://10.0.0.4:2380"]
    assert change("ADD", peer_urls=urls).member(NEW_ID) == Member(
        NEW_ID, "", tuple(urls), (), MemberRole.JOINING
    )
    assert change("ADD", peer_urls=urls, is_learner=True).member(NEW_ID).role is MemberRole.LEARNER
    assert change("ADD", peer_urls=urls).voters == (1, 2, 3)


@pytest.mark.parametrize(
    "urls",
    [
        [],
        ["10.0.0.4:2380"],
        ["http://10.0.0.4"],
        ["ftp://h:1"],
        ["http://h:x"],
        ["http://h:0"],
        ["http://h:1/p"],
        ["http://[:1"],
    ],
)
def test_unreachable_urls_are_refused(urls: list[str]) -> None:
    assert refusal("ADD", peer_urls=urls) == errors.MEMBER_BAD_URLS
    if urls:
        assert refusal("UPDATE", id=1, peer_urls=urls) == errors.MEMBER_BAD_URLS


def test_an_address_is_kept_as_the_flags_of_its_node_spell_it() -> None:
    """Otherwise the added node would be refused."""
    spelled = "http://10.0.0.4:2380"
    added = change("ADD", peer_urls=[f"{spelled}/"])
    assert added.member(NEW_ID).peer_urls == (spelled,)
    assert change("JOIN", added, name="n4", directory_id=5, peer_urls=[spelled]).member(NEW_ID).name == "n4"
    assert change("UPDATE", id=3, peer_urls=[f"{spelled}/"]).member(3).peer_urls == (spelled,)
    assert refusal("ADD", peer_urls=["http://10.0.0.2:2380/"]) == errors.PEER_URL_EXISTS


def test_no_two_members_share_an_address() -> None:
    assert refusal("ADD", peer_urls=["http://10.0.0.2:2380"]) == errors.PEER_URL_EXISTS
    assert refusal("UPDATE", id=1, peer_urls=["http://10.0.0.2:2380"]) == errors.PEER_URL_EXISTS
    assert change("UPDATE", id=2, peer_urls=["http://10.0.0.2:2380"]) == CLUSTER


def test_the_number_of_members_is_limited() -> None:
    full = ClusterIdentity(1, tuple(member(number) for number in range(1, config.MAX_MEMBERS + 1)))
    assert "at most" in refusal("ADD", full, peer_urls=["http://new:1"])[1]


@pytest.mark.parametrize("action", ["REMOVE", "UPDATE", "PROMOTE"])
def test_an_unknown_member_is_not_found(action: str) -> None:
    assert refusal(action, id=9) == errors.MEMBER_NOT_FOUND


def test_a_removed_member_is_remembered() -> None:
    after = change("REMOVE", id=3)
    assert (after.voters, after.removed) == ((1, 2), (3,))


@pytest.mark.parametrize(("reachable", "may_go"), [((1, 2), {3}), ((1, 2, 3), {1, 2, 3}), ((1,), set())])
def test_the_remaining_members_must_be_a_majority(reachable: tuple[int, ...], may_go: set[int]) -> None:
    view = ClusterView(reachable, (), NEW_ID)
    for number in (1, 2, 3):
        if number in may_go:
            change("REMOVE", CLUSTER, view, id=number)
        else:
            assert refusal("REMOVE", CLUSTER, view, id=number) == errors.MEMBER_NOT_ENOUGH_STARTED


def test_the_last_voter_stays() -> None:
    alone = ClusterIdentity(1, (member(1), member(2, MemberRole.LEARNER)))
    assert (
        refusal("REMOVE", alone, ClusterView((1, 2), (2,), NEW_ID), id=1) == errors.MEMBER_NOT_ENOUGH_STARTED
    )


def test_only_learners_that_have_caught_up_are_promoted() -> None:
    cluster = CLUSTER.with_member(member(4, MemberRole.LEARNER))
    assert refusal("PROMOTE", id=1) == errors.MEMBER_NOT_LEARNER
    assert refusal("PROMOTE", cluster, id=4) == errors.LEARNER_NOT_READY
    assert change("PROMOTE", cluster, ClusterView((1,), (4,), NEW_ID), id=4).voters == (1, 2, 3, 4)


def test_only_one_directory_can_join_as_a_new_member() -> None:
    urls = ["http://10.0.0.4:2380"]
    added = change("ADD", peer_urls=urls)
    join = {"name": "n4", "peer_urls": urls, "client_urls": ["http://10.0.0.4:2379"]}
    joined = change("JOIN", added, directory_id=1234, **join)
    assert joined.member(NEW_ID).name == "n4"
    assert joined.member(NEW_ID).client_urls == ("http://10.0.0.4:2379",)
    for again in (1234, NEW_ID):
        assert change("JOIN", joined, directory_id=again, **join) == joined
    assert "clientctl member replace n4" in refusal("JOIN", joined, directory_id=99, **join)[1]


def test_only_added_members_can_join() -> None:
    text = refusal("JOIN", name="n4", peer_urls=["http://10.0.0.4:2380"], directory_id=5)[1]
    assert text.endswith("run `clientctl member add n4 --peer-urls http://10.0.0.4:2380`")


@pytest.mark.interpreted
def test_a_member_is_contacted_as_soon_as_the_log_names_it() -> None:
    """After a restart the tables may lack a change that Raft already uses. Without that member, the cluster
    may be unable to elect a leader to commit the change."""
    added = change("ADD", peer_urls=["http://10.0.0.4:2380"])
    entry = Entry(9, 2, EntryKind.MEMBERSHIP, encode_membership(added))
    membership = Membership(CLUSTER, StateMachine(), MemoryTransaction(TABLES), [entry])
    assert [member.id for member in membership.members] == [1, 2, 3]
    assert [member.id for member in membership.reachable_members] == [1, 2, 3, NEW_ID]
    membership.on_applied(entry, None)
    assert membership.members == membership.reachable_members == added.members


def test_an_expected_name_is_replicated_until_the_member_joins() -> None:
    cluster = ClusterIdentity(1, (Member(1, "n1", ("http://n1:2380",), ()),))
    urls, view = ["http://n2:2380"], ClusterView([1], [], 2)
    added, _ = apply_change(cluster, MemberChange(action=MemberChange.ADD, peer_urls=urls, name="n2"), view)
    assert decode_membership(encode_membership(added), "", 0) == added
    assert (added.members[1].name, added.members[1].expected_name) == ("", "n2")
    join = MemberChange(action=MemberChange.JOIN, peer_urls=urls, name="other", directory_id=9)
    joined, _ = apply_change(added, join, view)
    assert (joined.members[1].name, joined.members[1].expected_name) == ("other", "")


@pytest.mark.parametrize(
    ("voters", "reachable", "is_added"),
    [(1, 1, True), (3, 3, True), (3, 2, False), (4, 3, True), (5, 4, True), (5, 3, False)],
)
def test_a_learner_is_added_only_if_the_quorum_would_not_need_it(voters, reachable, is_added) -> None:
    cluster = ClusterIdentity(1, tuple(member(number) for number in range(1, voters + 1)))
    view = ClusterView(range(1, reachable + 1), (), NEW_ID)
    urls = ["http://10.0.0.9:2380"]
    assert change("ADD", cluster, view, peer_urls=urls).member(NEW_ID), "it may replace a dead member"
    if is_added:
        assert change("ADD", cluster, view, peer_urls=urls, is_learner=True).member(NEW_ID)
    else:
        assert refusal("ADD", cluster, view, peer_urls=urls, is_learner=True) == errors.UNHEALTHY
