"""Buffered rows survive a stop or a crash, and are in every copy of the tables."""

from dataclasses import replace

import pytest

from raftd.kv import TABLES
from raftd.snapshots.compact_copy import empty_change_buffer
from raftd.store import Store, verify
from tests.integration.node.lifecycle.recoveries import crash, restore, save, start
from tests.support.kv.directories import TINY_BUFFER
from tests.support.nodes.serving import FAST, serving
from tests.support.waiting import until

KEYS = [b"%02d" % number for number in range(20)]


@pytest.fixture
async def members(tmp_path, monkeypatch):
    """One member with buffered rows, which it merges only when it must."""
    monkeypatch.setattr("raftd.store.tables.change_buffer.BUFFER_LIMITS", replace(TINY_BUFFER, speedup_max=1))
    for name in ("MERGE_INTERVAL_S", "MERGE_IDLE_S", "FLUSH_DELAY_MS"):
        monkeypatch.setattr(f"raftd.store.applied_state.{name}", 1e9)
    async with serving(tmp_path, 1, **FAST) as members:
        member = await members.leader()
        for value in (b"old", b"new"):
            for key in KEYS:
                await member.put(key, value)
            await member.flush_tables()
        assert "keys" in member.node._store.data.buffered
        yield members


@pytest.mark.parametrize("is_graceful", [True, False])
async def test_the_buffer_survives_a_restart(members, is_graceful):
    (member,) = members.all
    await (member.stop() if is_graceful else crash(member))
    with Store.open(member.configuration.directory, tables=TABLES) as store:
        assert not store.change_buffer.is_empty
        assert verify(store).problems == ()
    await start(members, member)
    assert {await member.get(key) for key in KEYS} == {b"new"}


async def test_the_buffer_stays_empty_while_the_tables_are_copied(members):
    (member,) = members.all
    store = member.node._store
    async with empty_change_buffer(member.node, store):
        for key in KEYS:
            assert store.change_buffer.is_empty
            await member.put(key, b"newer")
        await member.flush_tables()
        assert store.change_buffer.is_empty


async def test_a_backup_has_the_buffered_rows(members):
    await restore(members, await save(members))
    assert {await members.all[0].get(key) for key in KEYS} == {b"new"}


async def test_merges_that_follow_each_other_do_not_starve_a_lazy_deletion(members):
    """They do so on a slow volume, for as long as scattered writes keep refilling the buffer."""
    node, steps = members.all[0].node, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftd.store.applied_state.MERGE_INTERVAL_S", 0.0)
        patch.setattr(node._store.change_buffer, "limits", replace(TINY_BUFFER, merged_pages=0.0))
        await members.all[0].put(KEYS[0], b"newer")
        await members.all[0].flush_tables()
        patch.setattr(node.state_machine, "background_step", lambda tables: bool(steps.append(tables)))
        node.applier._has_background_work = True
        await until(lambda: steps)
        assert not node._store.change_buffer.is_empty
