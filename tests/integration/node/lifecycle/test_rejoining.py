"""With --rejoin-if-removed, a removed node starts over and returns when it is declared again."""

import shutil
from dataclasses import replace

import pytest
import trio

from clientctl.client import Client
from clientctl.tools.members import reconciliation
from clientctl.tools.members.reconciliation import reconcile
from raftd.kv import TABLES
from raftd.lifecycle.member_replacement import prepare_to_rejoin
from raftd.peers import links
from raftd.store import Removed, Store
from raftd.store.files.directory import LOG_FILE
from tests.integration.node.lifecycle.former_members import JOINING, is_refused_with_its_data, lose_log
from tests.integration.node.lifecycle.recoveries import bootstrap_at_level, crash, force, start
from tests.support.nodes.growing import add, growing, join
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until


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
    await prepare_to_rejoin(member.configuration, member.configuration.directory)
    members.start(member)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("former", [3, 1])
async def test_former_members_bootstrap_no_cluster_after_a_restart(tmp_path, former):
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


async def test_a_former_member_that_lists_only_itself_says_how_to_bootstrap_a_cluster(tmp_path):
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await member.stop()
        member.may_be_refused = True
        await emptied(members, member)
        await until(lambda: member.ended.is_set() or member.process.is_ready.is_set())
        assert member.refusal.text.endswith(f"to bootstrap a new cluster, delete {tmp_path}/n1/FORMER-MEMBER")
        (tmp_path / "n1/FORMER-MEMBER").unlink()
        await start(members, member)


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


def damage_tables(member):
    with Store.open(member.configuration.directory, tables=TABLES) as store:
        with store.data.lmdb.begin(write=True) as transaction:
            keys = store.data.lmdb.open_db(b"keys", txn=transaction)
            transaction.drop(keys, delete=False)


@pytest.mark.parametrize("harm", [lose_log, damage_tables])
@pytest.mark.parametrize("is_added_again", [False, True])
@pytest.mark.slow
async def test_a_damaged_member_that_was_left_out_keeps_what_it_has(tmp_path, harm, is_added_again):
    async with growing(tmp_path, 2) as members:
        survivor, other = members.all
        other.configuration = replace(other.configuration, rejoin_if_removed=True)
        await join(members, other)
        await other.put(b"key", b"value")
        await other.flush_tables()
        await force(members, survivor)
        if is_added_again:
            await add(survivor, other)
        harm(other)
        assert await is_refused_with_its_data(members, other)
        assert "nothing has been deleted" in other.refusal.text


@pytest.mark.parametrize("harm", [bool, lose_log, damage_tables])
@pytest.mark.sample(first=2)
async def test_an_initial_member_that_was_left_out_keeps_what_it_has(tmp_path, harm):
    """Until the members change, only its log names the cluster."""
    async with serving(tmp_path, 2, rejoin_if_removed=True) as members:
        survivor, other = members.all
        await other.put(b"key", b"value")
        await other.flush_tables()
        await force(members, survivor)
        harm(other)
        assert await is_refused_with_its_data(members, other)


@pytest.mark.slow
async def test_a_removed_member_that_cannot_read_its_id_is_refused_by_name(tmp_path):
    async with growing(tmp_path, 3) as members, Client([members.all[0].address]) as client:
        _, removed, other = members.all
        removed.configuration = replace(removed.configuration, rejoin_if_removed=True)
        await join(members, removed)
        await join(members, other)
        await removed.put(b"key", b"value")
        await removed.flush_tables()
        await removed.stop()
        await client.member_remove(removed.node.raft.node_id)
        for name in (LOG_FILE, "data.mdb"):
            (removed.configuration.directory / name).write_bytes(b"x" * 16384)
        assert await is_refused_with_its_data(members, removed)
        assert removed.refusal.text.startswith("node n2 was removed")


@pytest.mark.parametrize("harm", [bool, lose_log, damage_tables])
@pytest.mark.slow
async def test_a_removal_proves_nothing_to_the_data_of_a_release_that_forced_under_the_same_id(
    tmp_path, monkeypatch, harm
):
    bootstrap_at_level(monkeypatch, links.FORKS_LEVEL - 1)
    monkeypatch.setattr(links.PeerLinks, "format_level", links.FORKS_LEVEL - 1)
    async with serving(tmp_path, 3, rejoin_if_removed=True) as members:
        leader, (removed, _) = await members.leader(), await members.followers()
        await until(lambda: removed.server.membership.cluster.payload_format < links.FORKS_LEVEL)
        await removed.put(b"key", b"value")
        await removed.flush_tables()
        await removed.stop()
        async with Client([leader.address]) as client:
            await client.member_remove(removed.node.raft.node_id)
        harm(removed)
        assert await is_refused_with_its_data(members, removed)


@pytest.mark.slow
async def test_without_a_leader_only_a_declaration_that_removes_nobody_is_reached(tmp_path):
    async with growing(tmp_path, 2) as members, Client([members.all[0].address], timeout=1) as client:
        first, second = members.all
        await join(members, second)
        await second.stop()
        await until(lambda: not first.node.is_leader)
        declared = dict(second.configuration.members)
        with trio.fail_after(BOUND_S):
            await reconcile(client, declared, timeout_s=0, only_remove=True)
            with pytest.raises(reconciliation.Blocked, match="no leader"):
                await reconcile(client, {"n1": declared["n1"]}, timeout_s=0, only_remove=True)
