"""A voter is removed only if those that remain have just shown that they can write."""

from dataclasses import replace

import pytest
import trio

from clientctl import Client
from raftd import config
from raftd.core.messages import AppendEntriesReply
from raftd.duties import member_changes
from raftd.duties.member_rules import removal_refusal
from raftd.services.admin.cluster import Cluster
from raftd.shared import errors
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import MemberRemoveRequest
from raftd.store import ClusterIdentity
from raftd.store.meta.membership import Declaration
from tests.integration.node.lifecycle.member_changes import ALL, CLUSTER, member
from tests.support.methods import CLUSTER as SERVICE
from tests.support.nodes.calls import refused
from tests.support.nodes.growing import add, growing
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until

FIVE = ClusterIdentity(1, tuple(map(member, range(1, 6))))


@pytest.mark.parametrize(
    ("cluster", "view", "writers", "reason"),
    [
        (CLUSTER, {}, (1, 2), ""),
        (CLUSTER, {}, (1, 3), "n2, which is not writing"),
        (CLUSTER, {}, (2, 3), "n1, which is not writing"),
        (CLUSTER, {"reachable": (1, 2)}, (1,), "n2, which is not writing"),
        (CLUSTER, {"out_of_space": (2,)}, (1, 2), "n2, which has an alarm"),
        (CLUSTER, {"corrupt": (2,)}, (1, 2), "n2, which has an alarm"),
        (CLUSTER, {"out_of_space": (0,)}, (1, 2), ""),
        (CLUSTER, {"out_of_space": (1, 2, 3)}, (1, 2), ""),
        (CLUSTER, {"corrupt": (1, 2), "reachable": (1, 2)}, (1, 2), ""),
        (FIVE, {}, (1, 2, 4), ""),
        (FIVE, {}, (1, 2, 3), "n4, which is not writing"),
    ],
)
def test_whether_n3_may_be_removed(cluster, view, writers, reason):
    refusal = removal_refusal(cluster, cluster.without(3), replace(ALL, **view), writers)
    assert reason in refusal.text if reason else refusal is None


@pytest.mark.parametrize(
    ("names", "reachable", "is_refused"),
    [("n1 n4", (1, 2, 3), True), ("n1", (1, 2, 3), False), ("n1 n4", (1, 2), False)],
)
def test_a_declared_removal_of_a_working_voter_needs_every_declared_one(names, reachable, is_refused):
    cluster = replace(FIVE, declaration=Declaration(1, tuple((it, "") for it in names.split())))
    view = replace(ALL, reachable=reachable)
    refusal = removal_refusal(cluster, cluster.without(3), view, (1, 2, 5), is_declared=True)
    assert (refusal is not None) == is_refused


async def test_a_member_that_only_answers_is_not_relied_on(tmp_path, monkeypatch):
    async with serving(tmp_path, 3) as members:
        leader, (hung, other) = await members.leader(), await members.followers()
        await hung.put(b"key", b"value")
        hung.kept_back.add(AppendEntriesReply)
        other.may_be_refused = True
        removal = MemberRemoveRequest(ID=other.node.raft.node_id)
        with monkeypatch.context() as patch:
            patch.setattr(member_changes, "TEST_WRITE_TIMEOUTS", 0.05)
            code, _, outcome = await refused(leader, SERVICE["MemberRemove"], removal)
        assert (code, outcome) == (errors.FAILED_PRECONDITION, Outcome.NOT_DONE)
        assert len(leader.node.raft.voters) == 3


@pytest.mark.interpreted
async def test_a_member_whose_disk_blocks_all_commits_can_be_removed(tmp_path):
    async with serving(tmp_path, 2) as members:
        leader, (hung,) = await members.leader(), await members.followers()
        await hung.put(b"key", b"value")
        hung.kept_back.add(AppendEntriesReply)
        hung.may_be_refused = True
        await leader.call(SERVICE["MemberRemove"], MemberRemoveRequest(ID=hung.node.raft.node_id))
        await leader.put(b"key", b"later")


async def test_a_removal_waits_for_a_promotion_that_is_about_to_happen(tmp_path, monkeypatch):
    promote, is_asked = member_changes.MemberChanges._promote_joining_members, trio.Event()
    awaits_promotion = member_changes.MemberChanges._awaits_promotion

    async def promote_late(changes):
        await is_asked.wait()
        await promote(changes)

    def note_question(changes, removed):
        is_asked.set()
        return awaits_promotion(changes, removed)

    monkeypatch.setattr(member_changes.MemberChanges, "_promote_joining_members", promote_late)
    monkeypatch.setattr(member_changes.MemberChanges, "_awaits_promotion", note_question)
    async with growing(tmp_path, 2) as members:
        old, new = members.all
        removal = MemberRemoveRequest(ID=old.node.node_id)
        new_id = await add(old, new)
        members.start(new)
        await until(new.process.is_ready.is_set)
        old.may_be_refused = True
        reply = await new.call(SERVICE["MemberRemove"], removal)
        assert [it.ID for it in reply.members] == [new_id]


async def test_a_leader_answers_its_own_removal_before_it_ends_a_proxys_streams(tmp_path, monkeypatch):
    change = Cluster._change_and_wait

    async def change_slowly(service, *arguments):
        member_id = await change(service, *arguments)
        await until(lambda: leader.node.is_removed)
        await trio.sleep(5 * config.SHUTDOWN_SETTLE_S)  # a reply that is later than the node's fixed pause
        return member_id

    monkeypatch.setattr(Cluster, "_change_and_wait", change_slowly)
    monkeypatch.setattr("raftd.lifecycle.server.SHUTDOWN_STEP_S", BOUND_S)
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy:
        leader = await members.leader()
        leader.may_be_refused = True
        async with Client([proxy], timeout=BOUND_S) as client:
            await client.put("key", "value")
            reply = await client.member_remove(leader.node.node_id)
        assert len(reply.members) == 2
