"""With --rejoin-if-removed, a removed node starts over and returns when it is declared again."""

from dataclasses import replace

import pytest
import trio

from clientctl.client import Client
from clientctl.members import reconciliation
from clientctl.members.reconciliation import reconcile
from raftd.kv import TABLES
from raftd.store import Removed, Store
from raftd.store.files.directory import LOG_FILE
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
        await until(lambda: "joining the cluster" in last.process.told)
        await reconcile(client, declared, timeout_s=BOUND_S)
        assert last.node.raft.node_id != former_id
        assert await last.get(b"key") == b"later"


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
            await until(lambda it=member: it.ended.is_set() or "joining the cluster" in it.process.told)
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
