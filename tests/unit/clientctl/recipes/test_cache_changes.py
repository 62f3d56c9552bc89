"""`Cache.changes` yields the current snapshot, and then the latest after each change."""

import pytest

from tests.unit.clientctl.three_clients import block, done, each_client, following


@each_client
async def test_a_reader_gets_the_latest_snapshot_until_the_cache_ends(client, cluster):
    cluster.other.put("config/a", "1")
    async with block(client.cache("config/")) as cache:
        changes = cache.changes()
        assert await following(changes) == {b"config/a": b"1"}
        await done(cache.wait(cluster.other.put("elsewhere").header.revision))
        cluster.other.put("config/a", "2")
        assert await following(changes) == {b"config/a": b"2"}
        cluster.other.put("config/b", "3")
        await done(cache.wait(cluster.other.delete("config/a").header.revision))
        assert await following(changes) == {b"config/b": b"3"}
    if hasattr(changes, "__anext__"):
        with pytest.raises(StopAsyncIteration):
            await anext(changes)
    else:
        assert list(changes) == []
