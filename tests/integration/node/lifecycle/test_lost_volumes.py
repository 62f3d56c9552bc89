"""What a node does that starts without its volume, or at an address that another cluster dials."""

import shutil
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.lifecycle import former_cluster
from raftd.peers import links
from raftd.peers.bootstrap import FormationRefused
from raftd.shared.pb import rpc_pb2
from tests.integration.node.lifecycle.recoveries import crash, force, restore, save, start
from tests.support.methods import CLUSTER
from tests.support.nodes.growing import add, join
from tests.support.nodes.serving import _Watched, serving
from tests.support.waiting import until


async def lose_volume(member):
    await crash(member)
    shutil.rmtree(member.configuration.directory)


async def start_alone(members, member, **options):
    own = tuple(it for it in member.configuration.initial_cluster if it[0] == member.configuration.name)
    await start(members, member, initial_cluster=own, **options)


async def until_dialled(member):
    counters = member.server.core.links.counters
    before = counters["peer_streams_refused"]
    await until(lambda: counters["peer_streams_refused"] > before + 2)


@pytest.mark.parametrize("has_writes", [False, True])
async def test_a_first_node_without_its_volume_stops_serving_for_good_and_keeps_its_data(
    tmp_path, has_writes
):
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        await crash(*others)
        await lose_volume(first)
        await start_alone(members, first)
        if has_writes:
            await first.put(b"key", b"meanwhile")
        marker = first.configuration.directory / "EXPECTED-ELSEWHERE"
        with capture_logs() as log:
            await start(members, others[0])  # without a quorum
            await until(marker.exists)
        assert any(f"delete {marker}" in line.get("remedy", "") for line in log)
        await crash(others[0], first)
        await start(members, first)
        async with Client([first.address], timeout=0.5) as client:
            with pytest.raises(NotDone):
                await client.put("key", "lost")
        await crash(first)
        marker.unlink()
        await start(members, first)
        assert await first.get(b"key") == (b"meanwhile" if has_writes else None)


@pytest.mark.parametrize("caller_tells", [True, False], ids=["this version", "0.5.0"])
async def test_a_new_lone_node_serves_nobody_while_its_cluster_is_running(
    tmp_path, monkeypatch, caller_tells
):
    monkeypatch.setattr(former_cluster, "_has_network_address", lambda _: True)
    async with serving(tmp_path, 3) as members:
        monkeypatch.setattr(former_cluster, "LISTEN_S", float("inf"))
        if not caller_tells:
            monkeypatch.setattr(links, "_expectation_in", lambda metadata: None)
        await lose_volume(first := members.all[0])
        await start_alone(members, first)
        assert first.node.refuses_clients


@pytest.mark.parametrize("mistake", ["add", "update", "update of the same name"])
@pytest.mark.parametrize("data", ["none", "written", "restored"])
async def test_another_clusters_mistaken_member_change_stops_no_node(tmp_path, mistake, data):
    async with serving(tmp_path, 4, started=0) as members:
        lone, *others = members.all
        await start(members, *others, initial_cluster=lone.configuration.initial_cluster[1:])
        if mistake != "add":
            await until(
                lambda: all(it.client_urls for it in others[0].server.core.membership.cluster.members)
            )
            moved_id = others[2].node.node_id
            await crash(others[2])
        if "same name" in mistake:
            name, (url,) = others[2].configuration.name, lone.configuration.peer_urls
            lone.configuration = replace(lone.configuration, name=name, initial_cluster=((name, url),))
            _Watched.members[name] = lone
        await start_alone(members, lone)
        if data != "none":
            await lone.put(b"key", b"value")
        if data == "restored":
            snapshot = await save(members)
            await lose_volume(lone)
            await start(members, lone, restore=snapshot)
        if mistake == "add":
            await until(lambda: others[0].node.has_leader)
            await add(others[0], lone)
        else:
            request = rpc_pb2.MemberUpdateRequest(ID=moved_id, peerURLs=lone.configuration.peer_urls)
            await others[0].call(CLUSTER["MemberUpdate"], request)
        await until_dialled(lone)
        assert not lone.node.refuses_clients
        assert await lone.get(b"key") == (None if data == "none" else b"value")
        await crash(*members.all)


async def test_a_deliberate_restore_outranks_the_members_that_it_has_left_behind(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        await first.put(b"key", b"saved")
        snapshot = await save(members)
        await first.put(b"key", b"later")
        await crash(*others)
        await lose_volume(first)
        await start_alone(members, first, restore=snapshot)
        for member in others:
            member.may_be_refused = True
            members.start(member)
        await until(lambda: any(member.refusal for member in others))
        assert "by a restore" in next(member.refusal.text for member in others if member.refusal)
        assert await first.get(b"key") == b"saved"
        await crash(*members.all)
        await start(members, *others)
        assert await others[0].get(b"key") == b"later", "their data is kept"


async def test_a_member_that_is_restored_beside_its_healthy_cluster_stops_only_itself(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        await first.put(b"key", b"saved")
        snapshot = await save(members)
        await lose_volume(first)
        await until(lambda: any(member.node.is_leader for member in others))
        await others[0].put(b"key", b"later")
        formers = [member.server.core.links.expectation_of for member in others]
        await until(lambda: all(expectation_of(0).leader_age_s > 1 for expectation_of in formers))
        await start_alone(members, first, restore=snapshot)
        await until(lambda: first.node.refuses_clients)
        assert await others[0].get(b"key") == b"later"


async def test_a_second_restore_outranks_a_member_of_the_first(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        await restore(members, snapshot := await save(members))
        await first.put(b"key", b"second life")
        await until(lambda: all(it.client_urls for it in others[0].server.core.membership.cluster.members))
        await crash(*others)
        await lose_volume(first)
        await start_alone(members, first, restore=snapshot)
        await start(members, others[0])
        await until_dialled(first)
        assert await first.get(b"key") is None


async def test_a_restore_that_has_looked_left_over_happens_once_the_old_cluster_is_gone(tmp_path):
    async with serving(tmp_path, 3) as members:
        *lost, survivor = members.all
        await restore(members, nightly := await save(members))
        await survivor.put(b"key", b"saved")
        (await save(members, "new.db")).move(nightly)
        for member in lost:
            await lose_volume(member)
        for member in lost:
            members.start(member)
        await until(
            lambda: all(any("joining the cluster" in line for line in it.process.told) for it in lost)
        )
        await crash(*lost)
        await lose_volume(survivor)
        await start(members, *members.all)
        assert await survivor.get(b"key") == b"saved"


async def test_a_leftover_restore_flag_of_a_lone_node_does_not_outrank_its_cluster(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, *others = members.all
        await restore(members, nightly := await save(members))
        (await save(members, "new.db")).move(nightly)
        await first.put(b"key", b"latest")
        await lose_volume(first)
        await start_alone(members, first)
        await until(lambda: first.node.refuses_clients)
        assert await others[0].get(b"key") == b"latest"


@pytest.mark.parametrize("file", ["unchanged", "replaced", "deleted", "replaced while all are down"])
async def test_a_member_with_a_leftover_restore_flag_rejoins_without_its_volume(tmp_path, file):
    async with serving(tmp_path, 3, auto_replace_after_s=0.1) as members:
        first, *others = members.all
        await restore(members, snapshot := await save(members), bumps=True)
        await first.put(b"key", b"older")
        if file == "deleted":
            snapshot.unlink()
        elif file != "unchanged":
            (await save(members, "new.db")).move(snapshot)
        await first.put(b"key", b"latest")
        await lose_volume(first)
        if "down" in file:
            await crash(*others)
        members.start(first)
        if "down" in file:
            await until(lambda: any("waiting for n2" in line for line in first.process.told))
            await start(members, *others)
        await first.process.is_ready.wait()
        assert await first.get(b"key") == b"latest"
        await crash(first)
        await start(members, first)
        assert await first.get(b"key") == b"latest"


async def test_a_member_with_a_leftover_force_flag_rejoins_and_forces_nothing_later(tmp_path):
    async with serving(tmp_path, 3, auto_replace_after_s=0.1) as members:
        first, *others = members.all
        await force(members, first)
        for member in others:
            shutil.rmtree(member.configuration.directory)
            member.configuration = replace(member.configuration, initial_cluster_state="existing")
            await join(members, member)
        cluster_id = (await first.put(b"key", b"latest")).header.cluster_id
        await lose_volume(first)
        await start(members, first)
        assert await first.get(b"key") == b"latest"
        await crash(*members.all)
        await start(members, first)
        await start(members, *others)
        assert (await first.put(b"key", b"again")).header.cluster_id == cluster_id


@pytest.mark.parametrize("was_restored", [False, True])
async def test_a_deliberate_restore_beside_a_running_cluster_fails(tmp_path, was_restored):
    with pytest.RaisesGroup(
        pytest.RaisesExc(FormationRefused, match="to rejoin the running cluster.*stop all nodes of the old"),
        flatten_subgroups=True,
    ):
        async with serving(tmp_path, 3) as members:
            if was_restored:
                await restore(members, await save(members))
            await members.all[0].put(b"key", b"value")
            snapshot = await save(members, "today.db")
            await lose_volume(members.all[0])
            await start(members, members.all[0], restore=snapshot)
