"""--force-new-cluster acts once, and whenever the advice to use it is right."""

import shutil
from contextlib import suppress
from dataclasses import replace

import pytest

from raftd.kv import TABLES
from raftd.lifecycle import force_new_cluster as forcing
from raftd.store import Store
from tests.integration.node.lifecycle.recoveries import crash, start
from tests.support.nodes.growing import add
from tests.support.nodes.serving import serving
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("owner", "step"), [(Store, "write_log"), (forcing, "_write_mark")], ids=["entry", "mark"]
)
async def test_an_interrupted_start_does_not_use_up_the_force_flag(tmp_path, monkeypatch, owner, step):
    def cut_off(*_):
        raise InterruptedError

    async with serving(tmp_path, 2) as members:
        survivor, _ = members.all
        await survivor.put(b"key", b"value")
        former_id = survivor.server.membership.cluster_id
        await crash(*members.all)
        with (
            Store.open(survivor.configuration.directory, tables=TABLES) as store,
            monkeypatch.context() as patch,
            suppress(InterruptedError),
        ):
            patch.setattr(owner, step, cut_off)
            forcing.force_new_cluster(store)
        await start(members, survivor, force_new_cluster=True)
        assert survivor.server.membership.cluster_id != former_id
        assert await survivor.get(b"key") == b"value"


@pytest.mark.parametrize("state", ["new", "existing"])
@pytest.mark.parametrize("has_met_survivor", [True, False])
@pytest.mark.sample(first=1)
async def test_nodes_that_have_come_back_empty_are_no_majority(tmp_path, state, has_met_survivor):
    async with serving(tmp_path, 3) as members:
        survivor, *wiped = members.all
        await survivor.put(b"key", b"value")
        assert await survivor.get(b"key") == b"value"  # the others may be ahead of it until then
        await crash(*members.all)
        if has_met_survivor:
            await start(members, survivor)
        for member in wiped:
            shutil.rmtree(member.configuration.directory)
            member.configuration = replace(member.configuration, initial_cluster_state=state)
            members.start(member)
            awaited = "joining the cluster" if has_met_survivor else "ready"
            await until(lambda it=member, awaited=awaited: awaited in it.process.told)
        await crash(survivor)
        await start(members, survivor, force_new_cluster=True)
        for member in wiped:
            await add(survivor, member)
        await until(
            lambda: len(survivor.node.raft.voters) == 3 and all(it.process.is_ready.is_set() for it in wiped)
        )
        assert [await it.get(b"key") for it in wiped] == [b"value"] * 2
