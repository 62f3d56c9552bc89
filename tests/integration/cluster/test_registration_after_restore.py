"""A service that keeps running is registered again in a restored cluster."""

import pytest

from clientctl import Client
from tests.integration.node.lifecycle.recoveries import restore, save
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S


@pytest.mark.parametrize("is_in_backup", [False, True])
async def test_a_registration_and_its_followers_outlast_a_restore(tmp_path, is_in_backup):
    async with serving(tmp_path, 1) as members, Client([members.all[0].address], timeout=BOUND_S) as client:
        snapshot = None if is_in_backup else await save(members)
        async with client.register("web/1", "old", ttl=3) as registration, client.cache("web/") as cache:
            snapshot = snapshot or await save(members)
            await registration.set_value("new")
            await restore(members, snapshot, bumps=True)
            async for seen in cache.changes():
                if seen.cluster_id == members.all[0].server.core.lineage.id and seen.get("web/1") == b"new":
                    break
