"""A node with an empty directory replaces the member of its name, and the cases in which it must not."""

import shutil
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from raftd import config
from raftd.duties.member_rules import ClusterView, apply_change
from raftd.peers.bootstrap import BootstrapHandshake, canonical
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.peer_pb2 import IdentifyRequest, MemberChange
from raftd.store import ClusterIdentity, MemberRole, Store
from tests.integration.node.lifecycle.member_changes import CLUSTER, NEW_ID, change, member, refusal
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

N3 = {"name": "n3", "peer_urls": member(3).peer_urls, "directory_id": 99, "replace_after_ms": 30_000}
SILENT = ClusterView((1, 2), (2,), NEW_ID, silent_ms={3: 30_000}, replace_after_ms=30_000)
FIVE = ClusterIdentity(1, tuple(map(member, range(1, 6))))


def test_one_change_removes_the_silent_member_and_admits_the_node() -> None:
    after = change("JOIN", CLUSTER, SILENT, **N3)
    new = after.member(NEW_ID)
    assert (after.voters, after.removed) == ((1, 2), (3,))
    assert (new.name, new.role, new.directory_id) == ("n3", MemberRole.JOINING, 99)
    again = apply_change(after, MemberChange(action=MemberChange.JOIN, **N3), replace(SILENT, new_id=78))
    assert again == (after, NEW_ID)


def test_a_learner_stays_a_learner() -> None:
    cluster = CLUSTER.with_member(member(3, MemberRole.LEARNER))
    assert change("JOIN", cluster, SILENT, **N3).member(NEW_ID).role is MemberRole.LEARNER


@pytest.mark.parametrize(
    ("view", "asked_ms", "reason"),
    [
        ({"silent_ms": {3: 29_999}}, 30_000, "unresponsive for 30 s"),
        ({}, 60_000, "unresponsive for 60 s"),
        ({"replace_after_ms": 60_000}, 1, "unresponsive for 60 s"),
        ({"reachable": (1, 2, 3), "replace_after_ms": 1}, 1, "unresponsive for"),
        ({"replace_after_ms": 0}, 30_000, "replace it with `clientctl member replace n3`"),
        ({}, 0, "replace it with `clientctl member replace n3`"),
        ({"reachable": (1,)}, 30_000, "majority of the members are healthy"),
        ({"corrupt": (2,)}, 30_000, "majority of the members are healthy"),
    ],
)
def test_the_node_waits(view: dict, asked_ms: int, reason: str) -> None:
    code, text = refusal("JOIN", CLUSTER, replace(SILENT, **view), **N3 | {"replace_after_ms": asked_ms})
    assert code == errors.FAILED_PRECONDITION
    assert reason in text


def test_one_voter_is_replaced_at_a_time() -> None:
    view = replace(SILENT, reachable=(1, 2, 4))
    cluster = FIVE.with_member(member(5, MemberRole.JOINING))
    assert "once member n5 has caught up" in refusal("JOIN", cluster, view, **N3)[1]
    both = cluster.with_member(member(3, MemberRole.JOINING))
    assert change("JOIN", both, view, **N3).voters == both.voters


@pytest.mark.parametrize("knows", ["by its directory", "from a peer"])
async def test_a_node_that_knows_of_a_cluster_helps_to_form_no_other(knows: str) -> None:
    members = {it.name: it.peer_urls[0] for it in CLUSTER.members}
    asked = BootstrapHandshake(
        "t", member(3), members, cluster_id=lambda: 1 if "directory" in knows else None
    )
    asked.has_seen_cluster = "peer" in knows
    request = IdentifyRequest(
        cluster_token="t",
        name="n1",
        member_id=9,
        initial_cluster=canonical(members),
        format=config.PEER_FORMAT,
    )
    with pytest.raises(Status):
        await asked.identify(request, type("Call", (), {"identity": None}))


async def test_a_node_that_a_later_member_dials_forms_no_cluster() -> None:
    """All initial members have lost their data, and members that they do not list still have it."""
    asked = BootstrapHandshake("t", member(3), {"n1": "http://a:1", "n3": "http://b:1"})
    asked.dialled_as("3")
    assert not asked.has_seen_cluster, "another initial member may have formed the cluster a moment earlier"
    asked.dialled_as("33")
    assert asked.has_seen_cluster


async def test_a_restored_cluster_does_not_ask_for_its_snapshot_again() -> None:
    asked = BootstrapHandshake("t", member(3), {}, restored_from=" restored from 12ab")
    asked.joined(CLUSTER)
    request = IdentifyRequest(cluster_token="t", name="n1", member_id=9, format=config.PEER_FORMAT)
    with pytest.raises(Status, match="cluster 1 knows n1"):
        await asked.identify(request, type("Call", (), {"identity": None}))


@pytest.mark.slow
async def test_a_wiped_leader_returns_and_its_old_disk_is_refused(tmp_path: Path) -> None:
    async with serving(tmp_path, 3, auto_replace_after_s=0.1) as members:
        lost = await members.leader()
        await lost.put(b"key", b"value")
        lost_id, directory = lost.node.raft.node_id, lost.configuration.directory
        await lost.stop()
        directory.rename(tmp_path / "old")
        members.start(lost)
        await until(lambda: lost.node.raft.node_id != lost_id and len(lost.node.raft.voters) == 3)
        assert await lost.get(b"key") == b"value"
        await lost.stop()
        lost.configuration, lost.may_be_refused = replace(lost.configuration, data_dir=tmp_path / "old"), True
        members.start(lost)
        await lost.ended.wait()
        assert "was removed" in lost.refusal.text
        assert (tmp_path / "old" / "data.mdb").exists()


@pytest.mark.slow
async def test_an_empty_majority_forms_no_cluster_with_a_member_that_is_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_recover, recover, identify, askers = threading.Event(), Store.recover, BootstrapHandshake.identify, []

    async def counting(self: BootstrapHandshake, request: IdentifyRequest, call: object) -> object:
        askers.extend([request.name] * (self._me.name == "n3"))
        return await identify(self, request, call)

    async with serving(tmp_path, 3) as members:
        *wiped, _ = members.all
        for each in members.all:
            await each.stop()
        for each in wiped:
            shutil.rmtree(each.configuration.directory)
        monkeypatch.setattr(BootstrapHandshake, "identify", counting)
        monkeypatch.setattr(
            Store, "recover", lambda it: (it.identity.name != "n3" or may_recover.wait()) and recover(it)
        )
        for each in members.all:
            members.start(each)
        try:
            await until(lambda: askers.count("n1") > 1 or any(it.process.is_ready.is_set() for it in wiped))
        finally:
            may_recover.set()
        assert not any(it.process.is_ready.is_set() for it in wiped)
        await until(lambda: all("joining the cluster" in it.process.told for it in wiped))


async def test_a_node_of_the_same_name_from_another_cluster_replaces_nobody(tmp_path: Path) -> None:
    async with serving(tmp_path, 3, auto_replace_after_s=0.1) as members:
        lost = (await members.followers())[0]
        await lost.stop()
        shutil.rmtree(lost.configuration.directory)
        other = {"initial_cluster_token": "other", "initial_cluster_state": "existing"}
        lost.configuration = replace(lost.configuration, **other)
        with capture_logs() as lines, trio.fail_after(BOUND_S):
            members.start(lost)
            await until(lambda: any("replace it with" in line.get("reason", "") for line in lines))
