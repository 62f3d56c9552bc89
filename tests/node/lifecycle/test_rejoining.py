"""With --rejoin-if-removed, a removed node starts over and returns when it is declared again."""

import shutil
from dataclasses import replace

import pytest
import trio

from clientctl.client import Client
from clientctl.members import reconciliation
from clientctl.members.reconciliation import reconcile
from raftd.kv import TABLES
from raftd.lifecycle.member_replacement import started_over
from raftd.store import Removed, Store
from raftd.store.files.directory import LOG_FILE
from tests.node.lifecycle.recoveries import crash, start
from tests.support.nodes.growing import add, growing, join
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

JOINING = "joining the cluster"


@pytest.mark.parametrize("state", ["running", "stopped", "damaged", "without data"])
@pytest.mark.slow
async def test_a_removed_node_returns_as_a_new_member(tmp_path, monkeypatch, state):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 3) as members, Client([members.all[0].address]) as client:
        first, second, last = members.all
        declared = dict(last.configuration.members)
        last.configuration = replace(last.configuration, rejoin_if_removed=True)
        await join(members, second)
        if state == "without data":
            former_id = await add(first, last)
            with Store.open(last.configuration.directory, tables=TABLES) as store:
                store.claim("n3", last.configuration.initial_cluster_token)
                store.join(first.server.membership.cluster, former_id)
        else:
            await join(members, last)
            former_id = last.node.raft.node_id
        if state in ("stopped", "damaged"):
            await last.stop()
        if state == "damaged":
            (last.configuration.directory / LOG_FILE).unlink()
        await client.member_remove(former_id)
        await first.put(b"key", b"later")
        if state != "running":
            members.start(last)
        await until(lambda: JOINING in last.process.told)
        await reconcile(client, declared, timeout_s=BOUND_S)
        assert last.node.raft.node_id != former_id
        assert await last.get(b"key") == b"later"


async def emptied(members, member):
    """Let a stopped member delete its data, as it does after its removal or its replacement."""
    await started_over(member.configuration, member.configuration.directory)
    members.start(member)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("former", [3, 1])
async def test_former_members_found_no_cluster_after_a_restart(tmp_path, former):
    async with serving(tmp_path, 3) as members:
        await crash(*members.all)
        for member in members.all[:former]:
            await emptied(members, member)
        for member in members.all[former:]:
            shutil.rmtree(member.configuration.directory)
            members.start(member)
        for member in members.all:
            told = member.process.told
            await until(lambda it=member, told=told: it.process.is_ready.is_set() or JOINING in told)
            assert not member.process.is_ready.is_set()


async def test_a_former_member_that_lists_only_itself_says_how_to_found_a_cluster(tmp_path):
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await member.stop()
        member.may_be_refused = True
        await emptied(members, member)
        await until(lambda: member.ended.is_set() or member.process.is_ready.is_set())
        assert member.refusal.text.endswith(f"to found a new cluster, delete {tmp_path}/n1/FORMER-MEMBER")
        followed = shutil.copytree(tmp_path / "n1", tmp_path / "copy")  # the refused start holds the lock
        (followed / "FORMER-MEMBER").unlink()
        await start(members, member, data_dir=followed)


@pytest.mark.slow
async def test_members_that_a_forced_cluster_left_out_keep_their_data(tmp_path):
    """They may have the only copies of acknowledged writes."""
    async with serving(tmp_path, 3, rejoin_if_removed=True) as members:
        survivor, *others = members.all
        await survivor.stop()
        await others[0].put(b"key", b"only here")
        for member in others:
            member.may_be_refused = True
            await member.stop()
        survivor.configuration = replace(survivor.configuration, force_new_cluster=True)
        members.start(survivor)
        await survivor.process.is_ready.wait()
        for member in others:
            members.start(member)
            await until(lambda it=member: it.ended.is_set() or JOINING in it.process.told)
            assert isinstance(member.refusal, Removed)
        await survivor.stop()
        for member in others:
            members.start(member)
        await others[0].process.is_ready.wait()
        assert await others[0].get(b"key") == b"only here"


@pytest.mark.slow
async def test_without_a_leader_only_a_declaration_that_removes_nobody_is_reached(tmp_path):
    async with growing(tmp_path, 2) as members, Client([members.all[0].address], timeout=1) as client:
        first, second = members.all
        await join(members, second)
        await second.stop()
        await until(lambda: not first.node.leads)
        declared = dict(second.configuration.members)
        with trio.fail_after(BOUND_S):
            await reconcile(client, declared, timeout_s=0, only_remove=True)
            with pytest.raises(reconciliation.Blocked, match="no leader"):
                await reconcile(client, {"n1": declared["n1"]}, timeout_s=0, only_remove=True)
