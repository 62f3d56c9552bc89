"""A cluster is bootstrapped once and on purpose, and forced by a request that is used up."""

import os
import shutil
from dataclasses import replace

import pytest
import trio
from structlog.testing import capture_logs

from clientctl.client import Client
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import fetch_cluster_status
from clientctl.tools.remedies import Place
from raftd.backup.__main__ import main as restore_offline
from raftd.peers.bootstrap import BootstrapHandshake
from raftd.shared.limits import BUMP_REVISION_AUTO
from tests.integration.node.lifecycle.recoveries import crash, save, start
from tests.support.nodes.growing import add
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

JOINING = "joining the cluster"
EXISTING = {"initial_cluster_state": "existing"}


def create(member, name):
    member.configuration.directory.mkdir(exist_ok=True)
    (path := member.configuration.directory / name).touch()
    return path


async def refusal_of(members, member):
    member.may_be_refused = True
    members.start(member)
    await until(lambda: member.ended.is_set() or member.process.is_ready.is_set())
    return member.refusal.text


async def until_diagnosed(member, line):
    """Wait until `doctor` has a line that begins so, and return all its lines."""
    async with Client([member.address]) as client:
        with trio.fail_after(BOUND_S):
            while True:
                problems = diagnose(await fetch_cluster_status(client), expects_backup=False).problems
                lines = [
                    f"{each.subject}: {each.problem}. {Place().format(each.remedy)}" for each in problems
                ]
                if any(each.startswith(line) for each in lines):
                    return lines
                await trio.sleep(0.05)


@pytest.fixture(autouse=True)
def frequent_enquiries(monkeypatch):
    monkeypatch.setattr("raftd.monitoring.absent_nodes.QUERY_INTERVAL_S", 0.05)


@pytest.mark.parametrize("size", [1, 3])
async def test_the_permission_file_lets_nodes_bootstrap_one_cluster(tmp_path, size):
    async with serving(tmp_path, size, started=0, **EXISTING) as members:
        permits = [create(member, "NEW-CLUSTER") for member in members.all]
        await start(members, *members.all)
        await members.all[0].put(b"key", b"value")
        assert not [path for path in permits if path.exists() or path.with_name("NO-DATA").exists()]
        await crash(*members.all)
        for member in members.all:
            shutil.rmtree(member.configuration.directory)
        if size == 1:
            assert "NEW-CLUSTER" in await refusal_of(members, members.all[0])
        else:
            for member in members.all:
                members.start(member)
            await until(lambda: all(JOINING in member.process.told for member in members.all))
            await crash(*members.all)
            assert all(path.with_name("NO-DATA").exists() for path in permits)


@pytest.mark.parametrize(("size", "initial_members"), [(3, 1), (2, 1), (5, 2)])
async def test_a_minority_with_the_file_waits_for_one_more(tmp_path, size, initial_members):
    async with serving(tmp_path, size, started=0, **EXISTING) as members:
        permits = [create(member, "NEW-CLUSTER") for member in members.all[:initial_members]]
        joiners = members.all[initial_members:]
        for member in joiners:
            members.start(member)
        await until(lambda: all(JOINING in member.process.told for member in joiners))
        for member in members.all[:initial_members]:
            members.start(member)
        waiting = f"forming the cluster: waiting for {', '.join(it.configuration.name for it in joiners)}"
        await until(lambda: waiting in members.all[0].process.told)
        assert all(path.exists() for path in permits)
        await crash(joiners[0])
        create(joiners[0], "NEW-CLUSTER")
        await start(members, joiners[0])
        await members.all[0].put(b"key", b"value")
        for member in joiners:
            await member.process.is_ready.wait()
        await crash(*members.all)


async def test_the_log_says_why_a_peer_is_not_reached(tmp_path):
    async with serving(tmp_path, 3) as members:
        await members.all[0].put(b"key", b"value")
        with capture_logs() as logs:
            await crash(members.all[2])
            await until(lambda: any(it["event"] == "cannot connect to a peer" for it in logs))
        assert next(it for it in logs if it["event"] == "cannot connect to a peer")["reason"].endswith(
            "refused"
        )


async def test_a_snapshot_in_the_configuration_bootstraps_no_cluster(tmp_path):
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        snapshot = await save(members)
        await crash(member)
        shutil.rmtree(member.configuration.directory)
        member.configuration = replace(member.configuration, restore=snapshot, **EXISTING)
        assert "does not belong to a cluster" in await refusal_of(members, member)


async def test_an_initial_member_that_is_rebuilt_while_the_others_wait_is_asked_again(tmp_path):
    async with serving(tmp_path, 3, started=0) as members:
        first, late, rebuilt = members.all
        members.start(first)
        members.start(rebuilt)
        await until(lambda: "forming the cluster: waiting for n2" in first.process.told)
        await crash(rebuilt)
        shutil.rmtree(rebuilt.configuration.directory)
        members.start(late)
        await until(lambda: "forming the cluster: waiting for n3" in late.process.told)
        await start(members, rebuilt)
        await first.put(b"key", b"value")
        await crash(*members.all)


async def test_a_late_initial_member_adopts_the_cluster_although_another_is_gone(tmp_path, monkeypatch):
    form, may_form = BootstrapHandshake.form, trio.Event()

    async def delayed(self, on_waiting):
        if self._me.name == "n2":
            await may_form.wait()
        return await form(self, on_waiting)

    monkeypatch.setattr(BootstrapHandshake, "form", delayed)
    async with serving(tmp_path, 3, started=0) as members:
        first, late, gone = members.all
        members.start(late)
        await start(members, first, gone)
        await crash(first, gone)
        await start(members, first)
        may_form.set()
        await first.put(b"key", b"value")
        await crash(first, late)


async def test_a_request_forces_a_cluster_once(tmp_path):
    async with serving(tmp_path, 3, **EXISTING, started=0) as members:
        survivor, *lost = members.all
        for member in members.all:
            create(member, "NEW-CLUSTER")
        await start(members, *members.all)
        revision = (await survivor.put(b"key", b"value")).header.revision
        await survivor.get(b"key")
        await crash(*members.all)
        for member in lost:
            shutil.rmtree(member.configuration.directory)
            members.start(member)
        request = create(survivor, "FORCE-NEW-CLUSTER")
        os.utime(request, (0, 0))
        await start(members, survivor)
        assert (len(survivor.server.membership.members), request.exists()) == (3, False)
        await until_diagnosed(
            survivor, "cluster: has no leader, so it cannot accept writes. put back the old disks"
        )
        await crash(survivor)
        request.touch()
        await start(members, survivor)
        assert (await survivor.get(b"key"), request.exists()) == (b"value", False)
        assert survivor.node.revision > revision + 10**9
        await until_diagnosed(survivor, "n2: has no data and is waiting to join, but is not a member")
        await crash(*members.all)


async def test_a_refused_request_is_used_up(tmp_path):
    async with serving(tmp_path, 3) as members:
        member = members.all[0]
        await member.stop()
        request = create(member, "FORCE-NEW-CLUSTER")
        assert "the majority is not lost" in await refusal_of(members, member)
        assert not request.exists()


async def test_a_restore_goes_on_without_a_dead_machine_on_request(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, second, _ = members.all
        await first.put(b"key", b"value")
        await first.get(b"key")
        snapshot = await save(members)
        await crash(*members.all)
        for member in (first, second):
            shutil.rmtree(member.configuration.directory)
            restore_offline(snapshot, member.configuration.directory, bump_revision=BUMP_REVISION_AUTO)
            member.configuration = replace(member.configuration, **EXISTING)
            members.start(member)
        await until(lambda: "forming the cluster: waiting for n3" in second.process.told)
        await crash(first)
        create(first, "FORCE-NEW-CLUSTER")
        await start(members, first)
        await add(first, second)
        await until(second.process.is_ready.is_set)
        assert await second.get(b"key") == b"value"
        assert second.node.revision == first.node.revision > 10**9


async def test_listed_nodes_of_other_clusters_are_reported(tmp_path):
    async with serving(tmp_path, 2, started=0) as members:
        listed = members.all[0].configuration.initial_cluster
        for member, own in zip(members.all, listed, strict=True):
            await start(members, member, initial_cluster=(own,))
        await crash(*members.all)
        with capture_logs() as logs:
            await start(members, *members.all, initial_cluster=listed)
            await until_diagnosed(members.all[0], "n2: belongs to another cluster")
        assert any(line["event"].endswith("belongs to another cluster") for line in logs)
        await crash(*members.all)
