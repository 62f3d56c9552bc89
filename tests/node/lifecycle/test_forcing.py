"""--force-new-cluster acts once, and whenever the advice to use it is right."""

from contextlib import suppress

import pytest

from raftd.kv import TABLES
from raftd.lifecycle import force_new_cluster as forcing
from raftd.store import Store
from tests.node.lifecycle.recoveries import crash, start
from tests.support.nodes.serving import serving


@pytest.mark.parametrize(
    ("owner", "step"), [(Store, "write_log"), (forcing, "_write_mark")], ids=["entry", "mark"]
)
async def test_a_start_that_was_cut_off_does_not_spend_the_flag(tmp_path, monkeypatch, owner, step):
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
