"""Members come and go while the cluster serves: whole servers in the test's process."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from clientctl.cli.maintenance.member import replaced
from clientctl.client import Client
from raftd.kv import TABLES
from raftd.lifecycle import startup
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.store import MemberRole, Store, StoreRefused
from tests.support.methods import CLUSTER, MAINTENANCE
from tests.support.nodes.growing import add, growing, join
from tests.support.nodes.serving import Member, serving
from tests.support.waiting import BOUND_S, until


async def is_learner(asked: Member) -> bool:
    """As `endpoint status` shows it."""
    status = await asked.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
    assert isinstance(status.isLearner, bool)
    return status.isLearner


async def put_always(member: Member, done: list[int]) -> None:
    while True:
        await member.put(b"key%d" % len(done), b"x")
        done.append(len(done))


async def test_from_one_member_to_three_and_back(tmp_path: Path) -> None:
    """Under writes, none of which fails. The first member, which leads, is the one that goes."""
    async with growing(tmp_path, 3) as members, trio.open_nursery() as nursery:
        first, second, third = members.all
        done: list[int] = []
        await join(members, second)
        nursery.start_soon(put_always, second, done)
        await join(members, third, asked=second)
        assert len(third.node.raft.voters) == 3
        first.may_be_refused = True
        listed = await second.call(CLUSTER["MemberList"], rpc_pb2.MemberListRequest())
        first_id = next(member.ID for member in listed.members if member.name == "n1")
        await second.call(CLUSTER["MemberRemove"], rpc_pb2.MemberRemoveRequest(ID=first_id))
        with trio.fail_after(BOUND_S):
            await first.ended.wait()
        assert "was removed from its cluster" in first.refusal.text
        count = len(done)
        await until(lambda: len(done) > count + 5)
        nursery.cancel_scope.cancel()
    assert len(second.node.raft.voters) == 2


async def test_a_new_member_need_not_know_the_token_with_which_the_cluster_was_formed(tmp_path: Path) -> None:
    """`member add` does not print it. The member is identified by the address that was added."""
    async with growing(tmp_path, 2) as members:
        second = members.all[1]
        second.configuration = replace(second.configuration, initial_cluster_token="another")
        await join(members, second)


async def test_a_new_member_has_the_address_that_was_added(tmp_path: Path) -> None:
    """As in etcd. It replaces nobody then, because its name may be the mistyped flag."""
    async with growing(tmp_path, 2) as members:
        second = members.all[1]
        added = second.configuration.peer_urls
        second.configuration = replace(
            second.configuration, initial_advertise_peer_urls=("http://127.0.0.1:1",)
        )
        second.configuration.check()
        await join(members, second)
        assert second.server.membership.cluster.member(second.node.raft.node_id).peer_urls == added
        assert second.server._config.auto_replace_after_s == 0


async def test_members_may_use_unix_sockets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        listed = (*first.configuration.initial_cluster, ("n2", "unix://n2:1"))
        second.configuration = replace(
            second.configuration, listen_peer_urls=("unix://n2:1",), initial_cluster=listed
        )
        second.configuration.check()
        await join(members, second)
        await second.put(b"key", b"value")


async def test_a_learner_stays_one_until_it_is_promoted(tmp_path: Path) -> None:
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        member_id = await add(first, second, is_learner=True)
        promote = rpc_pb2.MemberPromoteRequest(ID=member_id)
        with pytest.raises(Status, match="can only promote a learner member which is in sync with leader"):
            await first.call(CLUSTER["MemberPromote"], promote)
        members.start(second)
        await second.process.is_ready.wait()
        await first.put(b"key", b"value")
        assert await second.get(b"key") == b"value"
        assert second.server.membership.cluster.member(member_id).role is MemberRole.LEARNER
        assert [await is_learner(member) for member in members.all] == [False, True]
        await until(lambda: first.node.raft.status().followers[0].match_index == first.node.raft.commit_index)
        await second.call(CLUSTER["MemberPromote"], promote)
        assert len(first.node.raft.voters) == 2
        await until(lambda: len(second.node.raft.voters) == 2)
        assert not await is_learner(second)


@pytest.mark.slow
async def test_a_member_without_its_data_is_replaced(tmp_path: Path) -> None:
    async with growing(tmp_path, 3) as members:
        first, second, third = members.all
        await join(members, second)
        await join(members, third)
        await first.put(b"key", b"value")
        lost_id = third.node.raft.node_id
        await third.stop()
        shutil.rmtree(third.configuration.directory)
        await first.call(CLUSTER["MemberRemove"], rpc_pb2.MemberRemoveRequest(ID=lost_id))
        await join(members, third)
        assert await third.get(b"key", serializable=True) == b"value"


@pytest.mark.slow
@pytest.mark.parametrize("endpoints", [1, 3])
async def test_a_member_that_runs_is_replaced_at_its_own_address(tmp_path: Path, endpoints: int) -> None:
    """It stops once it is removed, and another one has to add the new one, given or not."""
    async with serving(tmp_path, 3) as members:
        wrong = await members.leader()
        wrong.may_be_refused, lost_id = True, wrong.node.raft.node_id
        others = [member for member in members.all if member is not wrong]
        async with Client([member.address for member in (wrong, *others)][:endpoints]) as client:
            listed = await client.member_list()
            await replaced(client, next(member for member in listed.members if lost_id == member.ID))
        await wrong.ended.wait()
        shutil.rmtree(wrong.configuration.directory)
        members.start(wrong)
        await until(lambda: wrong.process.is_ready.is_set() and len(wrong.node.raft.voters) == 3)


async def test_the_cluster_learns_changed_addresses(tmp_path: Path) -> None:
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        await join(members, second)
        await second.stop()
        moved = ("http://127.0.0.1:1",)
        second.configuration = replace(second.configuration, advertise_client_urls=moved)
        members.start(second)
        await until(lambda: moved in [member.client_urls for member in first.server.membership.members])


@pytest.mark.slow
async def test_all_members_move_at_once(tmp_path: Path) -> None:
    """For example to another network: no member is reachable at the address that the cluster knows."""
    ports = PortGuard()
    async with serving(tmp_path, 3) as members:
        await members.all[0].put(b"key", b"value")
        moved = {it.configuration.name: f"http://127.0.0.1:{ports.take_free()}" for it in members.all}
        for member in members.all:
            await member.stop()
        for member in members.all:
            member.configuration = replace(
                member.configuration,
                listen_peer_urls=(moved[member.configuration.name],),
                initial_cluster=tuple(moved.items()),
            )
            members.start(member)
        for member in members.all:
            await member.process.is_ready.wait()
        assert await members.all[0].get(b"key") == b"value"
        first = members.all[0].server
        await until(lambda: {it.peer_urls[0] for it in first.membership.members} == {*moved.values()})
    ports.close()


@pytest.mark.slow
async def test_a_wrong_address_can_be_corrected_at_any_member(tmp_path: Path) -> None:
    """Of the leader, which the others must reach for that, and of another member."""
    async with serving(tmp_path, 3) as members:
        for wrong in (await members.leader(), (await members.followers())[0]):
            member_id, urls = wrong.node.raft.node_id, wrong.configuration.peer_urls
            for asked in members.all:
                for given in (("http://127.0.0.1:1",), urls):
                    await update(asked, member_id, given)
                    await asked.put(b"key", given[0].encode())
                    for member in members.all:
                        assert await member.get(b"key") == given[0].encode()


async def test_a_changed_address_of_the_leader_costs_no_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member that was asked may close its connection to the leader before the answer arrives."""
    async with serving(tmp_path, 3) as members:
        leader, asked = await members.leader(), (await members.followers())[0]
        ask, lost = PeerLinks.change_members, []

        async def lose_first(links: PeerLinks, *arguments: object) -> object:
            reply = await ask(links, *arguments)
            if not lost:
                lost.append(reply)
                raise Status(errors.UNAVAILABLE, "the channel was closed")
            return reply

        monkeypatch.setattr(PeerLinks, "change_members", lose_first)
        urls = leader.configuration.peer_urls
        await update(asked, leader.node.raft.node_id, (*urls, "http://127.0.0.1:1"))
        assert lost


async def update(asked: Member, member_id: int, urls: tuple[str, ...]) -> None:
    request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=urls)
    await asked.call(CLUSTER["MemberUpdate"], request)
    listed = await asked.call(CLUSTER["MemberList"], rpc_pb2.MemberListRequest())
    assert urls in [tuple(member.peerURLs) for member in listed.members]


async def test_the_cluster_says_why_it_refuses(tmp_path: Path) -> None:
    async with growing(tmp_path, 1) as members:
        (alone,) = members.all
        for method, request, error in (
            ("MemberRemove", rpc_pb2.MemberRemoveRequest(ID=5), errors.MEMBER_NOT_FOUND),
            ("MemberUpdate", rpc_pb2.MemberUpdateRequest(ID=5), errors.MEMBER_BAD_URLS),
            ("MemberAdd", rpc_pb2.MemberAddRequest(), errors.MEMBER_BAD_URLS),
        ):
            with pytest.raises(Status) as refused:
                await alone.call(CLUSTER[method], request)
            assert (refused.value.code, refused.value.text) == error


@pytest.mark.slow
async def test_one_member_continues_when_the_others_are_lost(tmp_path: Path) -> None:
    """It keeps what its log has. The others are refused if they come back, and others can be added."""
    async with serving(tmp_path, 3) as members:
        first, second, third = members.all
        for number in range(10):
            await first.put(b"key%d" % number, b"value")
        assert await first.get(b"key9") == b"value"  # the others may be ahead of it until then
        for member in members.all:
            await member.stop()
        first.configuration = replace(first.configuration, force_new_cluster=True)
        members.start(first)
        await first.process.is_ready.wait()
        await first.put(b"more", b"value")
        await first.stop()
        members.start(first)  # the flag may stay
        await first.process.is_ready.wait()
        assert await first.get(b"key9") == b"value"
        assert [member.name for member in first.server.membership.members] == ["n1"]
        second.may_be_refused = True
        members.start(second)
        with trio.fail_after(BOUND_S):
            await second.ended.wait()
        assert "was removed from its cluster" in second.refusal.text
        shutil.rmtree(third.configuration.directory)
        third.configuration = replace(third.configuration, initial_cluster_state="existing")
        await join(members, third)
        assert await third.get(b"more") == b"value"
        # With the flag left where it was, a restart changes nothing any more.
        await first.stop()
        members.start(first)
        await first.process.is_ready.wait()
        assert len(first.server.membership.members) == 2


async def test_forcing_a_new_cluster_is_refused_while_the_others_run(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        first = (await members.followers())[0]
        await first.stop()
        first.configuration = replace(first.configuration, force_new_cluster=True)
        first.may_be_refused = True
        members.start(first)
        with trio.fail_after(BOUND_S):
            await first.ended.wait()
        assert "so the majority is not lost" in first.refusal.text


async def test_a_member_that_is_removed_before_it_has_data_stops(tmp_path: Path) -> None:
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        member_id = await add(first, second)
        second.may_be_refused = True
        with Store.open(second.configuration.directory, tables=TABLES) as store:
            store.claim("n2", second.configuration.initial_cluster_token)
            store.join(first.server.membership.cluster, member_id)
        await first.call(CLUSTER["MemberRemove"], rpc_pb2.MemberRemoveRequest(ID=member_id))
        members.start(second)
        with trio.fail_after(BOUND_S):
            await second.ended.wait()
        assert second.refusal.text.endswith("was removed from this cluster")


@pytest.mark.slow
async def test_a_wiped_member_is_let_in_again_by_one_command(tmp_path: Path) -> None:
    """Its configuration still says that it forms a new cluster (hazards 43, 77)."""
    async with serving(tmp_path, 3) as members:
        lost = (await members.followers())[0]
        await lost.put(b"key", b"value")
        lost_id = lost.node.raft.node_id
        await lost.stop()
        shutil.rmtree(lost.configuration.directory)
        members.start(lost)
        await until(lambda: "joining the cluster" in lost.process.told)
        leader = await members.leader()
        # As `clientctl member replace` does.
        await leader.call(CLUSTER["MemberRemove"], rpc_pb2.MemberRemoveRequest(ID=lost_id))
        member_id = await add(leader, lost)
        await until(lambda: lost.process.is_ready.is_set() and member_id in lost.node.raft.voters)
        assert await lost.get(b"key") == b"value"


async def test_a_linearizable_list_needs_a_majority(tmp_path: Path) -> None:
    """Without a majority the list may be stale. A serializable list still returns what this node knows."""
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        for linearizable in (True, False):
            request = rpc_pb2.MemberListRequest(linearizable=linearizable)
            assert len((await first.call(CLUSTER["MemberList"], request)).members) == 3
        for other in others:
            await other.stop()
        assert len((await first.call(CLUSTER["MemberList"], rpc_pb2.MemberListRequest())).members) == 3
        with pytest.raises(Status) as raised:
            await first.call(CLUSTER["MemberList"], rpc_pb2.MemberListRequest(linearizable=True), timeout=0.5)
        assert raised.value.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)


async def test_a_member_whose_host_was_renamed_continues(tmp_path: Path) -> None:
    """--name is often the host's. The member keeps its own, and the others know it by that."""
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        name = member.configuration.name
        await member.stop()
        given = member.configuration
        cluster = tuple(("host-b" if it == name else it, url) for it, url in given.initial_cluster)
        member.configuration = replace(given, name="host-b", initial_cluster=cluster)
        members.start(member)
        await until(lambda: member.process.is_ready.is_set())
        await member.put(b"k", b"v")
        listed = await member.call(CLUSTER["MemberList"], rpc_pb2.MemberListRequest())
        assert sorted(it.name for it in listed.members) == ["n1", "n2", "n3"]


async def test_the_directory_of_another_member_is_refused(tmp_path: Path) -> None:
    """Unlike a renamed host, it would leave one member without its data and run the other twice."""
    async with serving(tmp_path, 3) as members:
        member, other = await members.followers()
        await member.stop()
        await other.stop()
        exchanged = replace(member.configuration, data_dir=other.configuration.data_dir)
        with pytest.raises(StoreRefused, match=f"belongs to node '{other.configuration.name}'"):
            with trio.fail_after(BOUND_S):
                await startup.run(exchanged, member.process)
